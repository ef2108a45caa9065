"""Identify a dataset by its contents, so that it is recognized after it was moved, copied or renamed."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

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


def inspect_dataset(path: str) -> tuple[Dataset, FileLengths]:
    """Sample the token files at ``path`` and return the dataset and its files, or raise ValueError if one is unusable.

    This reads a few kilobytes of each file, so it misses an edit between the windows that keeps a file's length.
    """
    files = token_files(path)
    try:
        hashes = map_in_threads(partial(_hash_windows, count=-(-MIN_WINDOWS // len(files))), files)
    except OSError as error:
        raise ValueError(f"the token files in {path} cannot be read ({error})") from error
    fingerprint = hashlib.blake2b(b"".join(hashes), digest_size=8).hexdigest()
    dataset = Dataset(path=path, tokens=sum(file.length for file in files), fingerprint=fingerprint)
    return dataset, [(file.path.name, file.length) for file in files]


def _hash_windows(file: TokenFileInfo, count: int) -> bytes:
    """Hash a token file's length and ``count`` evenly spaced windows of it."""
    digest = hashlib.blake2b(str(file.length).encode(), digest_size=16)
    size = file.path.stat().st_size
    with file.path.open("rb", buffering=0) as opened:  # Unbuffered, because Lustre would read 4 MB after every seek.
        for number in range(count):
            opened.seek(max(0, size - WINDOW_BYTES) * (2 * number + 1) // (2 * count))
            digest.update(opened.read(WINDOW_BYTES))
    return digest.digest()


def match_datasets(old: Sequence[Dataset], new: Sequence[Dataset], aliases: Mapping[str, str]) -> dict[str, str]:
    """Map the path of each old dataset to that of the new dataset with the same contents, if there is one.

    Each dataset is matched at most once. Among identical datasets, the same location is preferred, and then the same
    folder name. An old dataset without a fingerprint is matched by its token count or, lacking that too, by its name.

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
