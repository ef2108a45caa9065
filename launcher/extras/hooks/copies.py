"""Copy files as backups where hard links are unsafe, without spending more than a small part of the training time."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import time

from launcher.extras.hooks.backups import TEMP_PREFIX, create_like
from launcher.extras.hooks.file_systems import file_system_of, revalidate
from launcher.extras.hooks.made_files import log_once
from launcher.extras.hooks.saved_files import file_identity
from launcher.extras.hooks.script_log import log

#: The initial time budget for copies.
INITIAL_BUDGET_SECONDS = 10.0
#: The budget grows by this fraction of the time that passes.
BUDGET_FRACTION = 0.01
#: The longest delay that copies add to one save. It is far below the timeouts of the other ranks' collectives.
MAX_BUDGET_SECONDS = 60.0
#: The duration of a copy is extrapolated once it has run for this long.
ESTIMATE_AFTER_SECONDS = 0.5
CHUNK_BYTES = 64 * 2**20
#: The ioctl that makes two files share their blocks (a reflink), from ``<linux/fs.h>``.
FICLONE = 0x40049409


class BackupCopier:
    """Copies files within a time budget, and logs the first file that it cannot copy."""

    def __init__(self) -> None:
        self._budget_seconds = INITIAL_BUDGET_SECONDS
        self._updated_at = time.monotonic()
        self._has_warned = False

    def copy(self, path: str, backup: str) -> bool:
        """Copy ``path`` to ``backup``, or return False if that fails or takes too long.

        The copy appears atomically. An existing ``backup`` is kept, because another rank made it earlier.
        """
        folder = os.path.dirname(backup)
        partial = f"{folder}/{os.getpid()}-{time.time_ns()}{TEMP_PREFIX}"
        started = time.monotonic()
        earned = BUDGET_FRACTION * (started - self._updated_at)
        self._budget_seconds = min(MAX_BUDGET_SECONDS, self._budget_seconds + earned)
        try:
            copy_with_metadata(path, partial, started + self._budget_seconds)
            revalidate(folder)
            if not os.path.lexists(backup):
                os.rename(partial, backup)
            return True
        except OSError as error:
            self._warn_once(path, error)
            return False
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(partial)
            self._updated_at = time.monotonic()
            self._budget_seconds -= self._updated_at - started

    def _warn_once(self, path: str, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log(
                f"{path} is not protected against an interrupted save: on {file_system_of(path).type}, a backup is a "
                f"copy, and copying failed ({error.strerror}). Save each checkpoint under a new name to avoid the copy"
            )


def skip_copy(path: str, backup: str) -> bool:
    log_once(
        f"with torchft, a checkpoint that is overwritten on {file_system_of(path).type} is not protected against an "
        "interrupted save. Save each checkpoint under a new name"
    )
    return False


def copy_with_metadata(path: str, target: str, deadline: float) -> None:
    """Copy a file or symlink by the monotonic time ``deadline``, or raise OSError."""
    revalidate(path)
    status = os.lstat(path)
    if os.path.islink(path):
        os.symlink(os.readlink(path), target)
    elif shutil.disk_usage(os.path.dirname(target)).free < 2 * status.st_size:  # The script's write needs space too.
        raise OSError(errno.ENOSPC, "too little free space")
    else:
        create_like(path, target)
        with open(path, "rb", buffering=0) as source, open(target, "r+b", buffering=0) as destination:
            try:
                fcntl.ioctl(destination, FICLONE, source.fileno())
            except OSError:  # The file system has no reflinks.
                copy_contents(source.fileno(), destination.fileno(), status.st_size, deadline)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
    if file_identity(target) != file_identity(path):
        raise OSError(errno.EIO, "the copy's size or modification time differs")


def copy_contents(source: int, target: int, size: int, deadline: float) -> None:
    """Copy between descriptors, and give up as soon as ``deadline`` is out of reach."""
    started = time.monotonic()
    copied = 0
    while copied < size:
        elapsed = time.monotonic() - started
        expected = elapsed * size / copied if copied and elapsed > ESTIMATE_AFTER_SECONDS else elapsed
        if started + expected > deadline:
            raise TimeoutError(errno.ETIMEDOUT, f"it would take more than {BUDGET_FRACTION:.0%} of the training time")
        try:
            count = os.copy_file_range(source, target, CHUNK_BYTES)  # With NFS 4.2, the server copies the data.
        except (OSError, AttributeError):  # The file system, or this build of Python, does not support it.
            count = os.sendfile(target, source, None, CHUNK_BYTES)
        if not count:
            raise OSError(errno.EIO, "the file became shorter")
        os.fsync(target)  # Measure the transfer, not the page cache.
        copied += count
