"""Tests of `launcher/data/assets/sources.py`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.data.assets import sources
from launcher.data.assets.sources import SourceRecord


def test_files_of_the_same_name_get_the_names_of_their_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = [tmp_path / name for name in ("wiki/en/p.txt", "web/en/p.txt", "web/de/p.txt", "q.txt")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(str(file))
    found = sources.assign_names(files, {})
    assert list(found) == ["wiki-en-p", "web-en-p", "web-de-p", "q"]

    monkeypatch.chdir(tmp_path / "wiki")
    assert list(sources.assign_names([Path("../web/en/p.txt"), Path("en/p.txt")], {})) == ["web-en-p", "wiki-en-p"]

    made = {name: sources.stat_source(file) for name, file in found.items()}
    assert sources.assign_names(files[::-1], made) == found, "they keep their names"

    other = tmp_path / "q" / "q.txt"
    other.parent.mkdir()
    other.write_text("other")
    assert sources.assign_names([other], made) == {"q-q": other}


def test_token_files_of_version_1_are_of_one_text_read_in_one_way(tmp_path: Path) -> None:
    texts = [tmp_path / "a.txt", tmp_path / "old" / "a.txt"]
    for text in texts:
        text.parent.mkdir(exist_ok=True)
        text.write_text("text")
        os.utime(text, (1, 1))
    index = tmp_path / "a.idx"
    index.touch()
    index.with_suffix(".source").write_text(str(texts[0]))

    def are_made(*, is_plain: bool) -> list[bool]:
        return [
            sources.is_up_to_date(index, sources.stat_source(text), {"end": [1]}, has_default_options=is_plain)
            for text in texts
        ]

    assert are_made(is_plain=True) == [True, False]
    assert are_made(is_plain=False) == [False, False], "it had no --separator, --field or --end-token"


def test_files_that_differ_in_their_endings_keep_them(tmp_path: Path) -> None:
    files = [tmp_path / "p.txt", tmp_path / "p.txt.gz", tmp_path / "p.md"]
    for file in files:
        file.touch()
    assert sources.assign_names(files, {}) == dict(zip(["p", "p.txt.gz", "p.md"], files, strict=True))


def test_a_text_that_may_be_there_already_is_refused(tmp_path: Path) -> None:
    """The text may be the same one, and would be in the dataset twice."""
    file = tmp_path / "new" / "p.txt"
    file.parent.mkdir()
    file.write_text("text")
    gone = tmp_path / "p.txt"
    with pytest.raises(UsageError, match=r"data from .*p\.txt, which no longer exists.*--replace"):
        sources.assign_names([file], {"p": SourceRecord(str(gone))})

    assert sources.assign_names([file], {"p": SourceRecord(str(gone))}, remove_others=True) == {"p": file}
