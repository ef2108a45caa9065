"""Finds checkpoints that are whole. What trains decides who saves them:

| what trains | who saves | who finds them again |
|---|---|---|
| the kit's trainer, or torchtitan's | `launcher/train/checkpoint.py` | `on_disk.py`, and `storage/` in a bucket |
| a command of the user's own | the command | `launcher/own_command/saved_checkpoints.py` |
| a script with torchft | the script | the script |

- `on_disk.py`: those of a run, as far as names and sizes tell
- `hf_model.py`: a model of Hugging Face, from which a training begins
- `storage/`: copies in object storage

`launcher/jobs/run_checkpoints.py` finds the one that a person means.
"""
