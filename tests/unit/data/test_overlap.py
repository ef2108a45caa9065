"""Texts that stand in two places are found, also in large datasets."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from launcher.data import document_index, overlap
from launcher.data.document_index import DocumentIndex
from tests.support.data_files import write_tokens

DRAWN = random.Random(1)
#: Texts as tokens. Some are equally long.
TEXTS = [[DRAWN.randrange(500) for _ in range(DRAWN.randrange(40, 90))] for _ in range(300)]


def dataset(folder: Path, **files: Sequence[Sequence[int]]) -> list[DocumentIndex]:
    for name, found in files.items():
        write_tokens(folder / name, *found)
    return document_index.load_indexes(str(folder))


def test_copies_of_a_file_are_found(tmp_path: Path) -> None:
    found = dataset(tmp_path, a=TEXTS[:9], b=TEXTS[9:18], c=TEXTS[:9], d=TEXTS[:9])
    assert [(one.stem, other.stem) for one, other in overlap.identical_files(found)] == [("a", "c"), ("a", "d")]


def test_texts_that_are_there_twice_are_counted(tmp_path: Path) -> None:
    assert overlap.find_duplicates(dataset(tmp_path / "none", a=TEXTS))[:2] == (256, 0)
    found = overlap.find_duplicates(dataset(tmp_path / "some", a=TEXTS[:200], b=TEXTS[150:]))
    assert found.num_checked == 256
    assert found.num_matches == pytest.approx(256 * 100 / 350, abs=5)
    assert {path.stem for path in found.example} == {"a", "b"}

    greetings = [[1, 2, 3]] * 99
    assert overlap.find_duplicates(dataset(tmp_path / "short", a=greetings)).num_checked == 0


@pytest.mark.parametrize("small", [overlap.FULL_SCAN_MAX_TOKENS, 0])
def test_a_validation_with_texts_of_the_training_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, small: int
) -> None:
    monkeypatch.setattr(overlap, "FULL_SCAN_MAX_TOKENS", small)
    training = dataset(tmp_path / "training", a=TEXTS[:150], b=TEXTS[150:200])
    other = dataset(tmp_path / "other", c=TEXTS[200:])
    assert overlap.find_validation_leakage(other, training).num_matches == 0
    assert overlap.find_validation_leakage(training[:1], training)[:2] == (150, 150), "the same files"
    mixed = overlap.find_validation_leakage(dataset(tmp_path / "mixed", d=[*TEXTS[200:], *TEXTS[:50]]), training)
    assert (mixed.num_checked, mixed.num_matches) == (150, 50)


def test_a_validation_may_be_a_part_of_a_long_text(tmp_path: Path) -> None:
    """As the last lines of a file that was imported as a whole."""
    book = [token for text in TEXTS for token in text]
    training = dataset(tmp_path / "training", book=[book])
    assert overlap.find_validation_leakage(dataset(tmp_path / "end", end=[book[-900:]]), training)[:2] == (1, 1)
    assert overlap.find_validation_leakage(dataset(tmp_path / "new", new=[book[::-1]]), training)[:2] == (1, 0)


def test_too_many_texts_of_one_length_are_not_compared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlap, "MAX_DOCUMENTS_READ", 50)
    found = dataset(tmp_path, a=[[number] * 9 for number in range(99)] + [[7] * 70, [7] * 70])
    assert overlap.find_duplicates(found)[:2] == (2, 2)


def test_a_file_shorter_than_the_excerpt_does_not_contain_it():
    assert not overlap._contains(np.arange(20), np.arange(32))
