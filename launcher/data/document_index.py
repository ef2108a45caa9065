"""The texts in token files: how many there are, how long they are, and their tokens."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from launcher.data.tokens import HEADER, TokenFileInfo, map_in_threads, token_files

#: Bytes that an index has for the length of a text, and for its place.
LENGTH_BYTES, OFFSET_BYTES = 4, 8


class DocumentIndex(NamedTuple):
    """Where the texts of a token file are."""

    file: TokenFileInfo
    num_documents: int
    """Number of its texts."""

    @property
    def path(self) -> Path:
        return self.file.path.with_suffix(".idx")

    def read_lengths(self, first: int = 0, limit: int = -1) -> np.ndarray:
        """Numbers of tokens of the texts, from the one with number ``first`` on."""
        count = self.num_documents - first if limit < 0 else min(limit, self.num_documents - first)
        return np.fromfile(self.path, "<i4", count, offset=HEADER.size + LENGTH_BYTES * first)

    def token_offset(self, number: int) -> int:
        """Before which token of the file a text begins."""
        offset = HEADER.size + LENGTH_BYTES * self.num_documents + OFFSET_BYTES * number
        (place,) = np.fromfile(self.path, "<i8", 1, offset=offset)
        return int(place) // np.dtype(self.file.dtype).itemsize

    def read_tokens(self, start: int, count: int) -> np.ndarray:
        kind = np.dtype(self.file.dtype)
        return np.fromfile(self.file.path, kind, count, offset=start * kind.itemsize)


def load_indexes(path: str) -> list[DocumentIndex]:
    """Index of each token file that `token_files` finds. Raises ValueError if there is none, or one is not whole."""
    return map_in_threads(_load_index, token_files(path))


def _load_index(file: TokenFileInfo) -> DocumentIndex:
    with file.path.with_suffix(".idx").open("rb", buffering=0) as opened:
        _, _, _, count, _ = HEADER.unpack(opened.read(HEADER.size))
    return DocumentIndex(file, count)


def sample_evenly(indexes: Sequence[DocumentIndex], most: int) -> Iterator[tuple[DocumentIndex, int]]:
    """Some texts, evenly spread over all files: each as its index, and its number there."""
    ends = np.cumsum([index.num_documents for index in indexes])
    total = int(ends[-1])
    for position in range(min(most, total)):
        text = position * total // min(most, total)
        file = int(np.searchsorted(ends, text, side="right"))
        yield indexes[file], text - int(ends[file]) + indexes[file].num_documents
