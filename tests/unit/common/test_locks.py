"""Tests of `launcher/common/locks.py`."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from launcher.common import locks


@pytest.mark.parametrize("error", [None, errno.ENOSYS])
def test_a_lock_has_one_owner_also_where_the_file_system_has_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int | None
) -> None:
    """As Lustre without the mount option ``flock``."""

    def refuse(*details: object) -> None:
        raise OSError(error, "Function not implemented")

    if error:
        monkeypatch.setattr("fcntl.flock", refuse)
    path = tmp_path / "lock"
    lock, other = locks.acquire_lock(path), locks.acquire_lock(tmp_path / "other")
    assert lock is not None
    assert other is not None

    with lock, other:
        assert locks.acquire_lock(path) is None
        assert locks.is_lock_held(path)
    assert not locks.is_lock_held(path)
