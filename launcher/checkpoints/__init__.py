"""Find and validate checkpoints.

The code that saves a checkpoint, and the code that finds it again, depend on the trainer:

| Trainer | Saved by | Found by |
|---|---|---|
| Built-in or torchtitan | `launcher/train/checkpoint.py` | `on_disk.py`, or `storage/` in a bucket |
| Custom command | The command | `launcher/own_command/saved_checkpoints.py` |
| torchft script | The script | The script |

- `on_disk.py`: lists a run's checkpoints and validates them by file names and sizes
- `lineage.py`: recognizes a checkpoint of an abandoned history
- `hf_model.py`: inspects a Hugging Face model that provides a run's initial weights
- `export_defaults.py`: the transformers settings that an export inherits
- `storage/`: uploads checkpoints to object storage and downloads them

`launcher/jobs/run_checkpoints.py` resolves the checkpoint that a user specifies.
"""
