"""What killed ranks have left, and what would stop each later start."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

from launcher.node.launch_spec import LaunchSpec
from launcher.train.hooks.made_files import SHM_PREFIX

#: Seconds between the note of a process (`launcher/train/hooks/made_files.py`) and the time of its file. After more,
#: somebody else has made it.
MTIME_TOLERANCE_SECONDS = 5.0


def remove_stale_files(start: LaunchSpec) -> None:
    """Remove it before the ranks of this node start."""
    remove_from_earlier_attempts(Path(start.folder), start.node)


def remove_from_earlier_attempts(folder: Path, node: int = 0) -> None:
    """Remove it after all starts before that of a folder. On a shared disk, the first node does so."""
    replica, _, attempt = folder.name.partition(".")
    for record in [
        file for number in range(1, int(attempt)) for file in folder.parent.glob(f"{replica}.{number}/*.made")
    ]:
        with contextlib.suppress(OSError, ValueError):  # the disk is away, or full
            for made in map(json.loads, record.read_text().splitlines()):
                path = Path(made["path"])
                is_memory = made["path"].startswith(SHM_PREFIX)
                is_elsewhere = record.stem != os.uname().nodename if is_memory else node > 0
                if not is_elsewhere and path.is_file():
                    is_same = abs(path.stat().st_mtime - made["at"]) < MTIME_TOLERANCE_SECONDS
                    if made["meets"] or (is_same and (is_memory or not path.stat().st_size)):
                        path.unlink()
