"""What killed ranks have left does not stop the next start, and what others have made stays."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from launcher.node.launch_spec import LaunchSpec
from launcher.own_command import stale_files


@pytest.fixture
def clear(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Begins the third start, after others have noted what they make."""
    monkeypatch.setattr(stale_files, "SHM_PREFIX", f"{tmp_path}/memory/")
    for name in ("memory", "0.1", "0.2"):
        (tmp_path / name).mkdir()

    def begin(*made: Path, seconds_ago: float = 0.0, meets: bool = False, host: str = "", node: int = 0) -> None:
        notes = [{"path": str(path), "at": time.time() - seconds_ago, "meets": meets} for path in made]
        record = tmp_path / "0.1" / f"{host or os.uname().nodename}.made"
        record.write_text("\n".join(map(json.dumps, notes)))
        env = {"TFT_RUN_BEGAN": str(time.time() - 60)}
        start = LaunchSpec(
            entry="", flags=[], env=env, folder=str(tmp_path / "0.3"), ranks=1, master="", nodes="ab", node=node
        )
        stale_files.remove_stale_files(start)
        record.unlink()

    return begin


def test_only_what_killed_ranks_have_made_is_removed(clear: Callable[..., None], tmp_path: Path) -> None:
    lock, index = tmp_path / "lock", tmp_path / "memory" / "index"
    lock.touch()
    index.write_text("text")
    clear(lock, index, seconds_ago=100)
    clear(lock, node=1)
    clear(index, host="another")
    assert lock.exists(), "somebody else has made it since then, or the first node removes it"
    assert index.exists(), "it is that of another node"
    clear(lock, index)
    assert not lock.exists()
    assert not index.exists()

    lock.write_text("it has a content")
    clear(lock)
    assert lock.exists()
    clear(lock, seconds_ago=100, meets=True)
    assert not lock.exists(), "ranks have met in it"


def test_no_folder_is_moved_though_the_script_refuses_it(clear: Callable[..., None], tmp_path: Path) -> None:
    (results := tmp_path / "results").mkdir()
    (tmp_path / "0.2" / "0.log").write_text(f"FileExistsError: [Errno 17] File exists: '{results}'\n")
    clear(results)
    assert results.exists()
