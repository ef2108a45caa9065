"""Tests of detecting duplicate documents and validation leakage, including in large datasets."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from launcher.data import document_index, overlap
from launcher.data.document_index import DocumentIndex
from tests.support.data_files import write_tokens

RNG = random.Random(1)
#: Tokenized documents, some of which have the same length.
DOCUMENTS = [[RNG.randrange(500) for _ in range(RNG.randrange(40, 90))] for _ in range(300)]


def write_dataset(folder: Path, **files: Sequence[Sequence[int]]) -> list[DocumentIndex]:
    for name, documents in files.items():
        write_tokens(folder / name, *documents)
    return document_index.load_indexes(str(folder))


def test_identical_token_files_are_each_paired_with_the_original(tmp_path: Path) -> None:
    indexes = write_dataset(tmp_path, a=DOCUMENTS[:9], b=DOCUMENTS[9:18], c=DOCUMENTS[:9], d=DOCUMENTS[:9])
    assert [(original.stem, copy.stem) for original, copy in overlap.identical_files(indexes)] == [
        ("a", "c"),
        ("a", "d"),
    ]


def test_find_duplicates_counts_repeated_documents_and_skips_short_ones(tmp_path: Path) -> None:
    assert overlap.find_duplicates(write_dataset(tmp_path / "none", a=DOCUMENTS))[:2] == (256, 0)
    duplicates = overlap.find_duplicates(write_dataset(tmp_path / "some", a=DOCUMENTS[:200], b=DOCUMENTS[150:]))
    assert duplicates.num_checked == 256
    assert duplicates.num_matches == pytest.approx(256 * 100 / 350, abs=5)
    assert {path.stem for path in duplicates.example} == {"a", "b"}

    short_documents = [[1, 2, 3]] * 99
    assert overlap.find_duplicates(write_dataset(tmp_path / "short", a=short_documents)).num_checked == 0


@pytest.mark.parametrize("full_scan_limit", [overlap.FULL_SCAN_MAX_TOKENS, 0])
def test_validation_leakage_counts_documents_shared_with_training_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full_scan_limit: int
) -> None:
    monkeypatch.setattr(overlap, "FULL_SCAN_MAX_TOKENS", full_scan_limit)
    training = write_dataset(tmp_path / "training", a=DOCUMENTS[:150], b=DOCUMENTS[150:200])
    other = write_dataset(tmp_path / "other", c=DOCUMENTS[200:])
    assert overlap.find_validation_leakage(other, training).num_matches == 0
    assert overlap.find_validation_leakage(training[:1], training)[:2] == (150, 150), (
        "every document of a shared file must match"
    )
    mixed = overlap.find_validation_leakage(
        write_dataset(tmp_path / "mixed", d=[*DOCUMENTS[200:], *DOCUMENTS[:50]]), training
    )
    assert (mixed.num_checked, mixed.num_matches) == (150, 50)


def test_validation_leakage_detects_excerpt_of_long_training_document(tmp_path: Path) -> None:
    """This happens if the last lines of a file are used for validation, but the file was imported as one document."""
    book = [token for document in DOCUMENTS for token in document]
    training = write_dataset(tmp_path / "training", book=[book])
    assert overlap.find_validation_leakage(write_dataset(tmp_path / "end", end=[book[-900:]]), training)[:2] == (1, 1)
    cut_out = write_dataset(tmp_path / "cut", cut=[[501, 502, *book[900:1800], 503]])
    assert overlap.find_validation_leakage(cut_out, training).is_mostly_copied
    assert overlap.find_validation_leakage(write_dataset(tmp_path / "new", new=[book[::-1]]), training)[:2] == (1, 0)


def test_find_duplicates_skips_documents_if_too_many_have_the_same_length(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overlap, "MAX_DOCUMENTS_READ", 50)
    indexes = write_dataset(tmp_path, a=[[number] * 9 for number in range(99)] + [[7] * 70, [7] * 70])
    assert overlap.find_duplicates(indexes)[:2] == (2, 2)


def test_token_excerpt_search_finds_no_match_in_file_shorter_than_excerpt():
    assert not overlap._contains(np.arange(20), np.arange(32))
