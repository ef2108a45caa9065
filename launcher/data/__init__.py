"""Turns texts into what a model reads.

- `tokens.py`: token files; `document_index.py`: the texts in them; `overlap.py`: texts that stand in two places
- `mix.py`: which dataset has the next sample; `phases.py`: a training that goes on with other data
- `samples.py`: what a sample contains; `batches.py`: how the samples of a step are shared out
- `preview.py`: shows a person what the model reads
- `assets/`: makes token files, for `launcher assets`
"""
