"""Finds texts that stand in two places: twice in the data, or in the training and in the validation.

Only a sample of texts is looked for, and of a large dataset only those texts are read that are as long as one of these.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from launcher.data.document_index import DocumentIndex, sample_evenly
from launcher.data.tokens import map_in_threads

#: Texts that are looked for: each is the longest of up to so many in a row. Few others are as long.
SAMPLED_DOCUMENTS, SAMPLE_WINDOW_DOCUMENTS = 256, 1_000
#: With fewer tokens, it is a greeting: many datasets have it twice.
MIN_DOCUMENT_TOKENS = 8
#: Tokens that are compared of two texts.
COMPARED_TOKENS = 256
#: Most texts that are read, and most whose lengths are read.
MAX_DOCUMENTS_READ, MAX_LENGTHS_READ = 4_000, 50_000_000

#: Share of the texts that many datasets have twice by chance.
TOLERATED_OVERLAP_FRACTION = 0.02
#: Places at which two token files of the same length are compared.
FILE_SAMPLE_POINTS = 16

#: Datasets with fewer tokens are read as a whole, to find parts of texts, too.
FULL_SCAN_MAX_TOKENS = 1 << 24
#: Tokens of such a part.
EXCERPT_TOKENS = 32
#: Parts that are looked for.
SAMPLED_EXCERPTS = 32

#: A text: the index of its file, and its number there.
DocumentRef = tuple[DocumentIndex, int]


class Overlap(NamedTuple):
    """How many of the texts in a sample stand somewhere else, too."""

    num_checked: int
    num_matches: int = 0
    example: tuple[Path, Path] = (Path(), Path())
    """Two token files that have one of them."""

    @property
    def is_significant(self) -> bool:
        return self.num_matches > TOLERATED_OVERLAP_FRACTION * self.num_checked


# -- whole files -------------------------------------------------------------------------------


def identical_files(files: Sequence[DocumentIndex]) -> Iterator[tuple[Path, Path]]:
    """Each token file with the same tokens as one before it, which comes first. Of large files, a sample is
    compared."""
    by_size = defaultdict[tuple[int, int], list[DocumentIndex]](list)
    for index in files:
        by_size[index.file.length, index.num_documents].append(index)
    alike = [index for group in by_size.values() if len(group) > 1 for index in group]

    known: dict[tuple[int, int, bytes], Path] = {}
    for index, sample in zip(alike, map_in_threads(_file_fingerprint, alike), strict=True):
        first = known.setdefault((index.file.length, index.num_documents, sample), index.file.path)
        if first != index.file.path:
            yield first, index.file.path


def _file_fingerprint(index: DocumentIndex) -> bytes:
    """Tokens from all parts of a file; all of them, if there are few."""
    length = index.file.length
    if length <= FILE_SAMPLE_POINTS * COMPARED_TOKENS:
        return index.read_tokens(0, length).tobytes()
    starts = ((length - COMPARED_TOKENS) * place // (FILE_SAMPLE_POINTS - 1) for place in range(FILE_SAMPLE_POINTS))
    return b"".join(index.read_tokens(start, COMPARED_TOKENS).tobytes() for start in starts)


# -- whole texts -------------------------------------------------------------------------------


def find_duplicates(files: Sequence[DocumentIndex]) -> Overlap:
    """How many texts of a dataset are there more than once."""
    return _document_overlap(files, files, is_one=True)


def find_validation_leakage(validation: Sequence[DocumentIndex], training: Sequence[DocumentIndex]) -> Overlap:
    """How many texts of the validation, or parts of them, the training reads, too."""
    whole = _document_overlap(validation, training, is_one=False)
    if whole.num_matches or sum(index.file.length for index in training) > FULL_SCAN_MAX_TOKENS:
        return whole
    return _excerpt_overlap(validation, training)


def _document_overlap(some: Sequence[DocumentIndex], others: Sequence[DocumentIndex], *, is_one: bool) -> Overlap:
    """How many of some texts are among others, too; if both are the same texts (``is_one``), at another place."""
    wanted = defaultdict[int, list[DocumentRef]](list)
    for place in _sample_long_documents(some):
        wanted[_document_length(place)].append(place)

    as_long = _select_rarest_lengths(_documents_by_length(others, list(wanted)))
    looked_for = [place for length in as_long for place in wanted[length]]
    candidates = [place for places in as_long.values() for place in places]
    known = defaultdict[tuple[int, bytes], list[DocumentRef]](list)
    for place, beginning in zip(candidates, map_in_threads(_document_fingerprint, candidates), strict=True):
        known[beginning].append(place)

    matches = []
    for place, beginning in zip(looked_for, map_in_threads(_document_fingerprint, looked_for), strict=True):
        if elsewhere := [other for other in known[beginning] if not (is_one and other == place)]:
            matches.append((place[0].file.path, elsewhere[0][0].file.path))
    return Overlap(len(looked_for), len(matches), matches[0]) if matches else Overlap(len(looked_for))


def _sample_long_documents(files: Sequence[DocumentIndex]) -> list[DocumentRef]:
    """Some long texts from all parts of the files."""
    in_a_row = max(1, min(SAMPLE_WINDOW_DOCUMENTS, sum(index.num_documents for index in files) // SAMPLED_DOCUMENTS))

    def longest(place: DocumentRef) -> DocumentRef:
        index, number = place
        return index, number + int(index.read_lengths(number, in_a_row).argmax())

    chosen = dict.fromkeys(map_in_threads(longest, sample_evenly(files, SAMPLED_DOCUMENTS)))
    return [place for place in chosen if _document_length(place) >= MIN_DOCUMENT_TOKENS]


def _document_length(place: DocumentRef) -> int:
    index, number = place
    return int(index.read_lengths(number, 1)[0])


def _document_fingerprint(place: DocumentRef) -> tuple[int, bytes]:
    """The length of a text, and its first tokens."""
    index, number = place
    length = _document_length(place)
    tokens = index.read_tokens(index.token_offset(number), min(length, COMPARED_TOKENS))
    return length, tokens.astype("<i4").tobytes()  # files may have tokens of several types


def _documents_by_length(files: Sequence[DocumentIndex], lengths: Sequence[int]) -> dict[int, list[DocumentRef]]:
    """The texts that have one of these lengths, by length; none of a length that too many have."""
    by_length: dict[int, list[DocumentRef]] = {length: [] for length in lengths}
    left = MAX_LENGTHS_READ
    for index in files:
        known = index.read_lengths(limit=left)
        left -= len(known)
        numbers = np.flatnonzero(np.isin(known, [*by_length]))
        for length, count in zip(*np.unique(known[numbers], return_counts=True), strict=True):
            if len(by_length[length]) + count > MAX_DOCUMENTS_READ:
                del by_length[length]
        for number in numbers.tolist():
            if (length := int(known[number])) in by_length:
                by_length[length].append((index, number))
    return by_length


def _select_rarest_lengths(by_length: dict[int, list[DocumentRef]]) -> dict[int, list[DocumentRef]]:
    """As many of them as can be read soon: those of lengths that few have."""
    chosen = {}
    left = MAX_DOCUMENTS_READ
    for length, places in sorted(by_length.items(), key=lambda each: len(each[1])):
        left -= len(places)
        if left < 0:
            break
        chosen[length] = places
    return chosen


# -- parts of texts ----------------------------------------------------------------------------


def _excerpt_overlap(some: Sequence[DocumentIndex], others: Sequence[DocumentIndex]) -> Overlap:
    """Parts from the middle of texts that the others have, too: they are looked for in all their tokens."""
    wanted = []
    for index, number in sample_evenly(some, SAMPLED_EXCERPTS):
        length = _document_length((index, number))
        if length >= EXCERPT_TOKENS:
            wanted.append(
                (index, index.read_tokens(index.token_offset(number) + (length - EXCERPT_TOKENS) // 2, EXCERPT_TOKENS))
            )

    repeated_parts = []
    read = [(index, index.read_tokens(0, index.file.length)) for index in others]
    for index, part in wanted:
        place = next((other.file.path for other, tokens in read if _contains(tokens, part)), None)
        if place is not None:
            repeated_parts.append((index.file.path, place))
    return Overlap(len(wanted), len(repeated_parts), repeated_parts[0]) if repeated_parts else Overlap(len(wanted))


def _contains(tokens: np.ndarray, part: np.ndarray) -> bool:
    """Whether the tokens stand there, one after the other."""
    places = np.flatnonzero(tokens[: len(tokens) - len(part) + 1] == part[0])
    for offset, token in enumerate(part[1:], 1):
        if not len(places):
            return False
        places = places[tokens[places + offset] == token]
    return bool(len(places))
