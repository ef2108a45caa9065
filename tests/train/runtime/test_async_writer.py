"""The background event writer in a process that forks."""

from __future__ import annotations

import multiprocessing
import threading
from pathlib import Path

import pytest

from launcher.train.runtime.async_writer import AsyncAppender

pytestmark = pytest.mark.filterwarnings("default")  # Python warns about forking a process that has threads.


def test_forked_child_does_not_write_events_queued_in_parents_appender(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forked = threading.Event()
    loop = AsyncAppender._writer_loop
    monkeypatch.setattr(AsyncAppender, "_writer_loop", lambda file: forked.wait(60) and loop(file))
    path = tmp_path / "events.jsonl"
    file = AsyncAppender(str(path))
    file.append(b"parent\n")

    child = multiprocessing.get_context("fork").Process(target=file.append, args=(b"child\n",), daemon=True)
    child.start()
    child.join(60)
    forked.set()
    file.flush()
    assert path.read_text() == "child\nparent\n"
