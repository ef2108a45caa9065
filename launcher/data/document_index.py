"""Read the number, lengths and tokens of the documents in token files."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from launcher.data.tokens import HEADER, TokenFileInfo, map_in_threads, token_files

#: Size in an index file of one document length and of one document offset.
LENGTH_BYTES = 4
OFFSET_BYTES = 8


class DocumentIndex(NamedTuple):
    """Reads document lengths, offsets and tokens from one token file and its index."""

    file: TokenFileInfo
    num_documents: int

    @property
    def path(self) -> Path:
        return self.file.path.with_suffix(".idx")

    def read_lengths(self, first: int = 0, limit: int = -1) -> np.ndarray:
        """Read the token counts of the documents from ``first`` on."""
        count = self.num_documents - first if limit < 0 else min(limit, self.num_documents - first)
        return np.fromfile(self.path, "<i4", count, offset=HEADER.size + LENGTH_BYTES * first)

    def token_offset(self, number: int) -> int:
        """Return the position of a document's first token in the token file."""
        offset = HEADER.size + LENGTH_BYTES * self.num_documents + OFFSET_BYTES * number
        (byte_offset,) = np.fromfile(self.path, "<i8", 1, offset=offset)
        return int(byte_offset) // np.dtype(self.file.dtype).itemsize

    def read_tokens(self, start: int, count: int) -> np.ndarray:
        dtype = np.dtype(self.file.dtype)
        return np.fromfile(self.file.path, dtype, count, offset=start * dtype.itemsize)


def load_indexes(path: str) -> list[DocumentIndex]:
    return map_in_threads(_load_index, token_files(path))


def _load_index(file: TokenFileInfo) -> DocumentIndex:
    with file.path.with_suffix(".idx").open("rb", buffering=0) as opened:
        _, _, _, count, _ = HEADER.unpack(opened.read(HEADER.size))
    return DocumentIndex(file, count)


def sample_evenly(indexes: Sequence[DocumentIndex], limit: int) -> Iterator[tuple[DocumentIndex, int]]:
    """Yield evenly spaced (index, document number) pairs from at least one file."""
    ends = np.cumsum([index.num_documents for index in indexes])
    total = int(ends[-1])
    for position in range(min(limit, total)):
        document = position * total // min(limit, total)
        file = int(np.searchsorted(ends, document, side="right"))
        yield indexes[file], document - int(ends[file]) + indexes[file].num_documents
