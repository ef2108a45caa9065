"""Tests of `launcher/data/assets/file_types.py`."""

from __future__ import annotations

from launcher.data.assets.file_types import stem_and_format

# -- names -------------------------------------------------------------------------------------


def test_the_endings_of_a_name_tell_its_format() -> None:
    names = ["a.b.JSONL.GZ", "a.txt", "corpus.en", ".txt", "a.gz"]
    assert [stem_and_format(name) for name in names] == [
        ("a.b", "json"), ("a", "text"), ("corpus.en", ""), (".txt", ""), ("a", ""),
    ]  # fmt: skip
