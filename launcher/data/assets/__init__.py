"""`launcher assets`: download models and convert text to token files.

| Module | Purpose |
|---|---|
| `command.py` | Entry points, one for each mode of the command |
| `hub.py` | Downloads tokenizers, weights and c4 from Hugging Face |
| `text_folder.py` | Expands the user's files and folders into a list of inputs |
| `tokenizer_training.py` | Trains a tokenizer on the inputs |
| `file_types.py` | Recognizes file extensions and opens compressed files |
| `unsupported.py` | Rejects files that are not text, with advice for each format |
| `documents.py` | Reads the documents of a file in any supported format |
| `records.py` | Reads JSON, Parquet and Arrow records |
| `csv_rows.py` | Detects the CSV dialect and reads CSV records |
| `text_decoding.py` | Decodes bytes to characters |
| `escapes.py` | Decodes backslash escapes for `--unescape` |
| `separators.py` | Warns about undeclared document separators |
| `token_writer.py` | Tokenizes documents and writes a token file |
| `convert.py` | Converts many files in parallel |
| `workers.py` | The worker process pool |
| `sources.py` | Records the input from which each token file was built |
| `publish.py` | Moves finished token files into the dataset folder |
| `debug.py` | Builds a small corpus for tests and the demo |
"""
