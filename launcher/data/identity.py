"""Identify a dataset by its contents, so that it is recognized after it was moved, copied or renamed."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

from launcher.data.tokens import TokenFileInfo, map_in_threads, token_files

#: The fingerprint samples at least this many windows of a dataset, and at least one of each file. Fingerprints are
#: stored, so neither value may change.
MIN_WINDOWS = 16
WINDOW_BYTES = 4096

#: The name and token count of each file of a dataset.
FileLengths = Sequence[tuple[str, int]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Dataset:
    """A dataset's location and contents. The field names are stored as JSON keys."""

    path: str
    tokens: int = 0
    """Number of tokens, or 0 if unknown."""
    fingerprint: str = ""
    """Hash of the length and sampled tokens of each file, but not of any name, or "" if unknown."""

    def differs_from(self, other: Dataset) -> bool:
        """Return True if the contents are known to differ."""
        if self.fingerprint and other.fingerprint:
            return self.fingerprint != other.fingerprint
        return bool(self.tokens and other.tokens and self.tokens != other.tokens)


class ChangedFileError(OSError):
    """A token file no longer has the contents with which it was opened."""


class VerifiedFile:
    """A token file whose reads fail while its size or sampled contents differ from the original ones.

    The contents are sampled again only if the file's timestamps change, so an identical copy may replace the file.
    """

    def __init__(self, file: TokenFileInfo, windows: int) -> None:
        self.path, self.dtype, self.length = file
        self._windows = windows
        with self._open() as opened:
            status = os.fstat(opened.fileno())
            self.digest = self._hash_windows(opened, status.st_size)
        self._size = status.st_size
        self._verified_times = (status.st_mtime_ns, status.st_ctime_ns)

    def read(self, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at a byte offset, or raise an OSError that names the file.

        The file is not memory-mapped because every mapping also holds the file open. The operating system limits both
        mappings and open files, and so do some network file systems.
        """
        with self._open() as opened:
            try:
                content = os.pread(opened.fileno(), size, offset)
                is_intact = len(content) == size and self._verify(opened)
            except OSError as error:
                raise OSError(error.errno, error.strerror, str(self.path)) from error
        if not is_intact:
            raise ChangedFileError(f"{self.path} has changed since the run started")
        return content

    def _open(self) -> BinaryIO:
        return self.path.open("rb", buffering=0)  # Unbuffered, because Lustre would read 4 MB after every seek.

    def _verify(self, opened: BinaryIO) -> bool:
        status = os.fstat(opened.fileno())
        times = (status.st_mtime_ns, status.st_ctime_ns)
        if status.st_size != self._size:
            return False
        if times != self._verified_times and self._hash_windows(opened, self._size) != self.digest:
            return False
        self._verified_times = times
        return True

    def _hash_windows(self, opened: BinaryIO, size: int) -> bytes:
        """Hash the token count and evenly spaced windows of the file."""
        digest = hashlib.blake2b(str(self.length).encode(), digest_size=16)
        for number in range(self._windows):
            opened.seek(max(0, size - WINDOW_BYTES) * (2 * number + 1) // (2 * self._windows))
            digest.update(opened.read(WINDOW_BYTES))
        return digest.digest()


def verified_files(path: str) -> list[VerifiedFile]:
    """Find and sample the token files at ``path``, or raise ValueError.

    This reads a few kilobytes of each file, so it misses an edit between the windows that keeps a file's length.
    """
    try:
        files = token_files(path)
        return map_in_threads(partial(VerifiedFile, windows=-(-MIN_WINDOWS // len(files))), files)
    except OSError as error:
        raise ValueError(f"the token files in {path} cannot be read ({error})") from error


def identify_dataset(path: str, files: Sequence[VerifiedFile]) -> Dataset:
    fingerprint = hashlib.blake2b(b"".join(file.digest for file in files), digest_size=8).hexdigest()
    return Dataset(path=path, tokens=sum(file.length for file in files), fingerprint=fingerprint)


def inspect_dataset(path: str) -> tuple[Dataset, FileLengths]:
    files = verified_files(path)
    return identify_dataset(path, files), [(file.path.name, file.length) for file in files]


def match_datasets(old: Sequence[Dataset], new: Sequence[Dataset], aliases: Mapping[str, str]) -> dict[str, str]:
    """Map each old dataset's path to the new dataset with the same contents.

    Each dataset is matched at most once.

    Args:
        aliases: Maps an old path to the new path that leads to the same location.
    """

    def has_same_location(before: Dataset, after: Dataset) -> bool:
        return aliases.get(before.path) == after.path

    def has_same_name(before: Dataset, after: Dataset) -> bool:
        return Path(before.path).name == Path(after.path).name

    def has_known_contents(before: Dataset, after: Dataset) -> bool:
        return bool(before.tokens)

    matches: dict[str, str] = {}
    unmatched = list(new)
    for is_candidate in (has_same_location, has_same_name, has_known_contents):
        for before in old:
            candidates = (
                after for after in unmatched if is_candidate(before, after) and not before.differs_from(after)
            )
            if before.path not in matches and (match := next(candidates, None)):
                matches[before.path] = match.path
                unmatched.remove(match)
    return matches


def describe_difference(old: Dataset, new: Dataset) -> str:
    """Describe how the contents of a dataset have changed, as a clause without its subject."""
    if old.tokens and old.tokens != new.tokens:
        return f"had {old.tokens:,} tokens and now has {new.tokens:,}"
    return "has other tokens or files than before"
