"""Tests of `launcher/common/files.py`."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from launcher.common.errors import KitError
from launcher.common.files import create_once, probe_disk_full, read_json


def test_a_folder_that_cannot_be_written_is_an_error_that_says_where() -> None:
    with pytest.raises(KitError, match="cannot write /proc/nope"):
        create_once(Path("/proc/nope"), "x")


def test_broken_json_is_not_absence(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    assert read_json(path) is None
    path.write_text('{"half": ')
    with pytest.raises(KitError, match="cannot be read"):
        read_json(path)
    path.write_text("[]")
    with pytest.raises(KitError, match="not a JSON object"):
        read_json(path)


@pytest.mark.parametrize(("number", "words"), [(errno.EDQUOT, "Disk quota exceeded"), (errno.EACCES, "")])
def test_a_full_quota_shows_when_its_owner_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, words: str
) -> None:
    assert probe_disk_full(tmp_path) == ""

    def refuse(fd: int) -> None:
        raise OSError(number, "")

    monkeypatch.setattr(os, "fsync", refuse)
    assert probe_disk_full(tmp_path) == words
