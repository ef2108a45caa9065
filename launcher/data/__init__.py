"""Convert text to token files and read training samples from them.

- `tokens.py`: the token file format, and tokenizer lookup and comparison
- `document_index.py`: access to individual documents in token files
- `overlap.py`: detects duplicate documents and validation data that leaked into the training data
- `mix.py`: weighted dataset mixes, and the dataset that supplies each sample
- `identity.py`: recognizes a dataset by its contents
- `phases.py`: training phases, for runs that resume with different data
- `samples.py`: reads samples by position
- `batches.py`: splits a step into micro-batches and across ranks
- `step_layout.py`: assigns a step's micro-batches to replica groups
- `batch_schedule.py`: the size of each step in an elastic run
- `batch_advice.py`: rates how well a batch size uses the groups, and suggests better sizes
- `preview.py`: shows decoded documents to the user
- `assets/`: builds token files, for `launcher assets`
"""
