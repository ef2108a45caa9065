"""Divide documents between a dataset and its validation set by their content.

The hash is part of the stored format: changing it would move documents when a dataset is rebuilt or extended.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

#: The side of a document depends on this many characters at its start, because a long one does not fit in memory.
HASHED_CHARS = 1 << 16
HASH_BYTES = 8


@dataclass(frozen=True, slots=True)
class Holdout:
    """One side of a split. The field names are stored as JSON keys."""

    share: float
    """The fraction of all documents that are held out."""
    is_validation: bool = False

    def select(self, chunks: Iterable[tuple[str, bool]]) -> Iterator[tuple[str, bool]]:
        """Yield the chunks of this side's documents. A chunk is a text, and whether it ends its document."""
        start: list[tuple[str, bool]] = []
        length = 0
        is_selected: bool | None = None
        for chunk in chunks:
            text, is_last = chunk
            if is_selected is None:
                start.append(chunk)
                length += len(text)
                if is_last or length >= HASHED_CHARS:
                    is_selected = is_held_out("".join(part for part, _ in start), self.share) == self.is_validation
                    yield from start if is_selected else ()
            elif is_selected:
                yield chunk
            if is_last:
                start, length, is_selected = [], 0, None


def is_held_out(text: str, share: float) -> bool:
    """Decide a document's side. Copies that differ only in whitespace, such as a final newline, get the same side."""
    words = " ".join(text[:HASHED_CHARS].split())
    digest = hashlib.blake2b(words.encode(errors="replace"), digest_size=HASH_BYTES).digest()
    return int.from_bytes(digest) < share * (1 << 8 * HASH_BYTES)
