"""Verify a checkpoint's tensors without torch, which stores each one as a zip archive with a CRC."""

from __future__ import annotations

import io
import os
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import IO

from launcher.checkpoints import on_disk


class _FileSlice(io.RawIOBase):
    """A range of a file, so that a tensor of several gigabytes is verified without a copy in memory."""

    def __init__(self, file: IO[bytes], start: int, length: int) -> None:
        self._descriptor = file.fileno()
        self._start = start
        self._length = length
        self._position = 0

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origin = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._length}[whence]
        self._position = max(0, origin + offset)
        return self._position

    def read(self, size: int = -1) -> bytes:
        remaining = max(0, self._length - self._position)
        data = os.pread(self._descriptor, remaining if size < 0 else min(size, remaining), self._start + self._position)
        self._position += len(data)
        return data


def checksum_problem(checkpoint: Path, on_progress: Callable[[float], None] = lambda fraction: None) -> str | None:
    """Read a whole checkpoint, and return why it would not load, or None. A file system error raises OSError."""
    if problem := on_disk.checkpoint_problem(checkpoint):
        return problem
    parts = on_disk.stored_parts(checkpoint)
    total = sum(length for _, _, length in parts)
    done = 0
    for path, offset, length in parts:
        with path.open("rb") as file:
            if not _is_valid_archive(_FileSlice(file, offset, length)):
                return f"{checkpoint} is corrupt: checksum mismatch in {path.name} at byte offset {offset}"
        done += length
        on_progress(done / total)
    return None


def _is_valid_archive(part: _FileSlice) -> bool:
    try:
        with zipfile.ZipFile(part) as archive:
            return archive.testzip() is None
    except (OSError, MemoryError):  # These may be transient, and do not imply corruption.
        raise
    except Exception:  # A corrupt header can raise any exception.
        return False
