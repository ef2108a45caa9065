"""Tests of exclusive file locks."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from launcher.common import locks


@pytest.mark.parametrize("error", [None, errno.ENOSYS])
def test_lock_is_exclusive_with_and_without_flock_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int | None
) -> None:
    """Lustre does not support ``flock`` unless it is mounted with that option."""

    def failing_flock(*args: object) -> None:
        raise OSError(error, "Function not implemented")

    if error:
        monkeypatch.setattr("fcntl.flock", failing_flock)
    path = tmp_path / "lock"
    lock, other = locks.acquire_lock(path), locks.acquire_lock(tmp_path / "other")
    assert lock is not None
    assert other is not None

    with lock, other:
        assert locks.acquire_lock(path) is None
        assert locks.is_lock_held(path)
    assert not locks.is_lock_held(path)
