"""Record the files that would block a restart if this process is killed: locks, shared memory and rendezvous files.

`launcher/extras/own_command/saves/stale_files.py` removes them before the next attempt.
"""

from __future__ import annotations

import functools
import json
import os
import sys
import time
from typing import Any

from launcher.extras.hooks.hook_config import HookConfig, read_hook_config
from launcher.extras.hooks.script_log import errors_logged, log

#: Directory in which Linux exposes named shared memory.
SHM_PREFIX = "/dev/shm/"  # noqa: S108
log_once = functools.cache(log)


class CreatedFileTracker:
    """Records the process's lock files and shared memory, so that the launcher can remove them before a restart.

    It covers the lock files that are created and the shared memory that is mapped after torch is imported.
    """

    def on_import(self, torch: Any) -> None:
        """Install the audit hook, which lasts for the rest of the process's life."""
        self._started_at = time.time()
        sys.addaudithook(self._on_audit_event)

    def _on_audit_event(self, event: str, details: tuple[Any, ...]) -> None:
        if event == "open" and details[2] & os.O_EXCL and "lock" in os.path.basename(path := os.fsdecode(details[0])):
            with errors_logged("track this lock file"):
                if not os.path.exists(path):
                    record_created_file(path)
                elif os.path.getmtime(path) < self._started_at:
                    log_once(f"{path} is older than this process. If nothing else uses it, delete it")
        elif event == "mmap.__new__" and details[0] > 2:
            with errors_logged("track this shared memory"):
                if (path := os.readlink(f"/proc/self/fd/{details[0]}")).startswith(SHM_PREFIX):
                    record_created_file(path)


create = CreatedFileTracker


def is_read_only(env: HookConfig) -> bool:
    """Return True if the hooks must not modify the user's files."""
    return env.get("TFT_USE_HOOKS") == "observe"


def record_created_file(path: str, *, is_rendezvous: bool = False) -> None:
    """Add ``path`` to the node's list of files to remove before the next attempt.

    Args:
        is_rendezvous: True for a rendezvous file. The ranks write to it repeatedly, so it is removed regardless of
            its modification time.
    """
    env = read_hook_config()
    if is_read_only(env):
        return
    folder = env["TFT_RANKS"]
    entry = {"path": os.path.abspath(path), "at": time.time(), "meets": is_rendezvous}
    with open(f"{folder}/{os.uname().nodename}.made", "a") as file:
        file.write(json.dumps(entry) + "\n")
