"""Find and validate checkpoints.

The code that saves a checkpoint, and the code that finds it again, depend on the trainer:

| Trainer | Saved by | Found by |
|---|---|---|
| Built-in | `launcher/train/checkpoint.py` | `on_disk.py`, or `launcher/extras/object_storage/` |
| Custom command | The command | `launcher/extras/own_command/saves/saved_checkpoints.py` |
| torchft script | The script | The script |

`launcher/jobs/run_checkpoints.py` resolves the checkpoint that a user specifies.
"""
