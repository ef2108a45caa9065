"""Tests of removing the files that killed ranks left behind, and no others."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from launcher.extras.own_command.saves import stale_files


@pytest.fixture
def clean_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that records paths as created by the first attempt, and cleans up for the third."""
    monkeypatch.setattr(stale_files, "SHM_PREFIX", f"{tmp_path}/memory/")
    for name in ("memory", "0.1", "0.2"):
        (tmp_path / name).mkdir()

    def record_and_clean_up(
        *paths: Path, seconds_ago: float = 0.0, meets: bool = False, host: str = "", node: int = 0
    ) -> None:
        entries = [{"path": str(path), "at": time.time() - seconds_ago, "meets": meets} for path in paths]
        record = tmp_path / "0.1" / f"{host or os.uname().nodename}.made"
        record.write_text("\n".join(map(json.dumps, entries)))
        stale_files.remove_from_earlier_attempts(tmp_path / "0.3", node)
        record.unlink()

    return record_and_clean_up


def test_stale_file_cleanup_removes_only_files_left_by_killed_ranks(
    clean_up: Callable[..., None], tmp_path: Path
) -> None:
    lock, index = tmp_path / "lock", tmp_path / "memory" / "index"
    lock.touch()
    index.write_text("text")
    clean_up(lock, index, seconds_ago=100)
    clean_up(lock, node=1)
    clean_up(index, host="another")
    assert lock.exists(), "the file was recreated since then, or this is not the first node"
    assert index.exists(), "the file belongs to another node"
    clean_up(lock, index)
    assert not lock.exists()
    assert not index.exists()

    lock.write_text("it has a content")
    clean_up(lock)
    assert lock.exists()
    clean_up(lock, seconds_ago=100, meets=True)
    assert not lock.exists(), "a rendezvous file is always removed"


def test_stale_file_cleanup_keeps_directory_even_after_file_exists_error(
    clean_up: Callable[..., None], tmp_path: Path
) -> None:
    (results := tmp_path / "results").mkdir()
    (tmp_path / "0.2" / "0.log").write_text(f"FileExistsError: [Errno 17] File exists: '{results}'\n")
    clean_up(results)
    assert results.exists()
