"""Remove the locks, shared memory and rendezvous files of killed ranks, which would block later attempts."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

from launcher.extras.hooks.made_files import SHM_PREFIX

#: Maximum difference between a file's mtime and the time at which `launcher/extras/hooks/made_files.py` recorded its
#: creation. A larger difference suggests that the file belongs to another process.
MTIME_TOLERANCE_SECONDS = 5.0


def remove_from_earlier_attempts(folder: Path, node: int = 0) -> None:
    """Delete the files that killed ranks left behind. ``folder`` is the current attempt's ranks directory.

    Only files that the hooks recorded are removed, and locks and shared memory only if their mtime matches the record.
    Locks and rendezvous files may be on a shared file system, which is why only one node removes them.
    """
    replica, _, attempt = folder.name.partition(".")
    for record in [
        file for number in range(1, int(attempt)) for file in folder.parent.glob(f"{replica}.{number}/*.made")
    ]:
        with contextlib.suppress(OSError, ValueError):  # The file system is unavailable or full.
            for entry in map(json.loads, record.read_text().splitlines()):
                path = Path(entry["path"])
                is_shared_memory = entry["path"].startswith(SHM_PREFIX)
                is_for_other_node = record.stem != os.uname().nodename if is_shared_memory else node > 0
                if is_for_other_node or not path.is_file():
                    continue
                status = path.stat()
                is_rendezvous_file = entry["meets"]
                is_lock = status.st_size == 0
                is_same_file = abs(status.st_mtime - entry["at"]) < MTIME_TOLERANCE_SECONDS
                if is_rendezvous_file or (is_same_file and (is_shared_memory or is_lock)):
                    path.unlink()
