"""Tests of deriving a file's format from its name."""

from __future__ import annotations

from launcher.assets.formats.file_types import stem_and_format


def test_stem_and_format_are_derived_from_file_extensions() -> None:
    names = ["a.b.JSONL.GZ", "a.txt", "corpus.en", ".txt", "a.gz"]
    assert [stem_and_format(name) for name in names] == [
        ("a.b", "json"), ("a", "text"), ("corpus.en", ""), (".txt", ""), ("a", ""),
    ]  # fmt: skip
