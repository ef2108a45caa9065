"""Upload checkpoints to object storage and download them.

- `remote_folder.py`: file operations on a folder in a bucket
- `s3.py`: S3 access through boto3
- `obstore_variables.py`: translates the variables of the previous S3 client into boto3's options
- `access.py`: runs storage operations with a timeout, because a bucket may never respond
- `transfer.py`: uploads and downloads one checkpoint so that a partial copy never appears complete
- `copier.py`: uploads a run's checkpoints in order and prunes the local copies
- `copy_progress.py`: tracks uploads from a run's events and detects overdue ones
- `download.py`: downloads a checkpoint for `submit --resume`, `submit --from` and `export`
"""

from __future__ import annotations

from collections.abc import Callable

#: Progress callback. It receives the number of bytes transferred since the previous call.
OnProgress = Callable[[int], object]
