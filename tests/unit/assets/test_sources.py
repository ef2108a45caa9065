"""Tests of naming token files after their source files, and of detecting whether they are up to date."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from launcher.assets import sources
from launcher.assets.sources import SourceRecord
from launcher.common.errors import UsageError


def stat_source(file):
    return SourceRecord(os.path.abspath(file), file.stat().st_size, file.stat().st_mtime_ns)


def assign_names(files, records, **options):
    by_name = sources.assign_names([stat_source(file) for file in files], records, **options)
    return {name: Path(source.file) for name, source in by_name.items()}


def test_token_file_names_get_folder_prefixes_if_source_files_have_the_same_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [tmp_path / name for name in ("wiki/en/p.txt", "web/en/p.txt", "web/de/p.txt", "q.txt")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(str(file))
    files_by_name = assign_names(files, {})
    assert list(files_by_name) == ["wiki-en-p", "web-en-p", "web-de-p", "q"]

    monkeypatch.chdir(tmp_path / "wiki")
    assert list(assign_names([Path("../web/en/p.txt"), Path("en/p.txt")], {})) == ["web-en-p", "wiki-en-p"]

    records = {name: stat_source(file) for name, file in files_by_name.items()}
    assert assign_names(files[::-1], records) == files_by_name, "imported files must keep their names"

    other = tmp_path / "q" / "q.txt"
    other.parent.mkdir()
    other.write_text("other")
    assert assign_names([other], records) == {"q-q": other}


def test_token_file_of_version_1_is_up_to_date_only_for_same_source_and_default_options(tmp_path: Path) -> None:
    texts = [tmp_path / "a.txt", tmp_path / "old" / "a.txt"]
    for text in texts:
        text.parent.mkdir(exist_ok=True)
        text.write_text("text")
        os.utime(text, (1, 1))
    index = tmp_path / "a.idx"
    index.touch()
    index.with_suffix(".source").write_text(str(texts[0]))

    def up_to_date(*, is_plain: bool) -> list[bool]:
        return [
            sources.is_up_to_date(index, stat_source(text), {"end": [1]}, has_default_options=is_plain)
            for text in texts
        ]

    assert up_to_date(is_plain=True) == [True, False]
    assert up_to_date(is_plain=False) == [False, False], "version 1 had no --separator, --field or --end-token"


def test_later_source_files_that_differ_only_in_extension_keep_it_in_their_token_file_names(tmp_path: Path) -> None:
    files = [tmp_path / "p.txt", tmp_path / "p.txt.gz", tmp_path / "p.md"]
    for file in files:
        file.touch()
    assert assign_names(files, {}) == dict(zip(["p", "p.txt.gz", "p.md"], files, strict=True))


def test_importing_file_with_same_name_as_missing_earlier_source_requires_replace_option(tmp_path: Path) -> None:
    """The file may have been moved, in which case its text would be in the dataset twice."""
    file = tmp_path / "new" / "p.txt"
    file.parent.mkdir()
    file.write_text("text")
    missing_source = tmp_path / "p.txt"
    with pytest.raises(UsageError, match=r"data from .*p\.txt, which no longer exists.*--replace"):
        assign_names([file], {"p": SourceRecord(str(missing_source))})

    assert assign_names([file], {"p": SourceRecord(str(missing_source))}, remove_others=True) == {"p": file}


def test_naming_files_takes_linear_time(tmp_path):
    def cpu_seconds(count):
        files = [SourceRecord(f"{tmp_path}/{number}.txt", 1, 1) for number in range(count)]
        records = {f"old{number}": SourceRecord(f"/old/old{number}.txt") for number in range(count)}
        started = time.process_time()
        assert len(sources.assign_names(files, records)) == count
        return time.process_time() - started

    assert cpu_seconds(16_000) < 3 * 16 * cpu_seconds(1000)
