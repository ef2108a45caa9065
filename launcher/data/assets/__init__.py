"""`launcher assets`: text becomes token files.

| module | what it does |
|---|---|
| `command.py` | the command: each function is one way to call it |
| `hub.py` | downloads tokenizers, weights and c4 from Hugging Face |
| `text_folder.py` | which files a person means, also with a folder |
| `tokenizer_training.py` | makes a tokenizer from texts |
| `file_types.py` | the bytes of a file |
| `unsupported.py` | knows files that hold no texts, and says what to do about them |
| `documents.py` | the documents of a file |
| `records.py` | finds them in JSON, Parquet and Arrow, and `csv_rows.py` in CSV. `text_decoding.py` decodes |
| `escapes.py` | characters that a program has written as escapes |
| `separators.py` | finds what stands between two texts of a file |
| `token_writer.py` | documents become a token file. |
| `convert.py` | does that for many files. `workers.py` has the processes |
| `sources.py` | remembers of which text a token file was made |
| `publish.py` | token files appear in the folder of their dataset |
| `debug.py` | a small corpus for tests and the demo |
"""
