"""Checkpoints in object storage.

=================  =============================================================================================
``remote_folder.py``      a folder in a bucket
``s3.py``          accesses S3 through boto3
``access.py``      asks something of one, with a time limit, because a bucket may never answer
``transfer.py``    sends a checkpoint so that a part of it never looks whole, and fetches it
``copier.py``      copies the checkpoints of a run, one after the other, and removes old ones from the disk
``copy_progress.py``      what the events of a run say of that, and whether a copy is late
``download.py``    brings a checkpoint to this disk, for `submit --resume`, `submit --from` and `export`
=================  =============================================================================================
"""

from __future__ import annotations

from collections.abc import Callable

#: Gets the number of bytes that were copied since the last call.
OnProgress = Callable[[int], object]
