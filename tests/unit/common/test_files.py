"""Tests of the file helpers' error handling."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from launcher.common.errors import KitError
from launcher.common.files import create_once, probe_disk_full, read_json


def test_create_once_error_names_unwritable_path() -> None:
    with pytest.raises(KitError, match="cannot write /proc/nope"):
        create_once(Path("/proc/nope"), "x")


def test_read_json_returns_none_for_missing_file_but_rejects_corrupt_file(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    assert read_json(path) is None
    path.write_text('{"half": ')
    with pytest.raises(KitError, match="cannot be read"):
        read_json(path)
    path.write_text("[]")
    with pytest.raises(KitError, match="not a JSON object"):
        read_json(path)


@pytest.mark.parametrize(("error_number", "message"), [(errno.EDQUOT, "Disk quota exceeded"), (errno.EACCES, None)])
def test_probe_disk_full_reports_exceeded_quota_but_not_permission_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error_number: int, message: str | None
) -> None:
    assert probe_disk_full(tmp_path) is None

    def failing_fsync(fd: int) -> None:
        raise OSError(error_number, "")

    monkeypatch.setattr(os, "fsync", failing_fsync)
    assert probe_disk_full(tmp_path) == message
