"""What a rank records: events, and hashes of its weights; and the device that it may use."""

from __future__ import annotations

import contextlib
import errno
import io
import json
import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from launcher.common import events
from launcher.common.event_types import BusyEvent, CommitEvent, LeaveEvent
from launcher.train import appender, telemetry
from launcher.train.recorder import Recorder

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def test_a_disk_that_hangs_holds_up_nobody_who_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    hangs = threading.Event()
    written: list[str] = []

    class File(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            assert hangs.wait(60)
            written.append(record.getMessage())

    monkeypatch.setattr(logging.getLogger(), "handlers", [File()])
    at_the_end: list[Callable[[], None]] = []
    monkeypatch.setattr("atexit.register", at_the_end.append)
    appender.enable_async_logging()

    logging.getLogger("torchft.manager").warning("step %d", 3)
    assert not written
    hangs.set()
    (wait,) = at_the_end
    wait()
    assert written == ["step 3"]


class TestRecorder:
    def test_events_wait_for_room_on_a_full_disk(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(appender, "RETRY_INTERVAL_SECONDS", 0.01)
        path = tmp_path / "events.jsonl"
        path.symlink_to("/dev/full")
        file = appender.AsyncAppender(str(path))
        for number in range(3):
            file.append(b"%d\n" % number)
        time.sleep(0.1)
        path.unlink()
        path.touch()
        file.flush()
        assert path.read_text() == "0\n1\n2\n"

    def test_events_go_where_the_run_is_after_it_was_renamed(self, tmp_path: Path) -> None:
        (tmp_path / "run").mkdir()
        file = appender.AsyncAppender(str(tmp_path / "run" / "events.jsonl"))
        (tmp_path / "run").rename(tmp_path / "renamed")
        file.append(b"1\n")
        file.flush()
        assert (tmp_path / "renamed" / "events.jsonl").read_text() == "1\n"

    @pytest.mark.parametrize("when", ["write", "close"])
    def test_a_disk_may_refuse_in_the_middle_of_a_line_or_only_at_the_end(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
    ) -> None:
        """NFS says only when a file is closed that it has no room."""
        refusals = [when]

        class File(io.FileIO):
            def write(self, data: Any) -> int:
                return super().write(data[:10] if refusals == ["write"] and refusals.pop() else data)

            def close(self) -> None:
                super().close()
                if refusals == ["close"] and refusals.pop():
                    os.truncate(path, 0)
                    raise OSError(errno.EDQUOT, "Disk quota exceeded")

        monkeypatch.setattr(appender, "RETRY_INTERVAL_SECONDS", 0.01)
        monkeypatch.setattr(events, "open", lambda path, mode, buffering: File(path, "a+"), raising=False)
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=0, rank=0, attempt=1)
        recorder.record(CommitEvent(step=1))
        recorder.flush()
        assert [event.kind for event in events.read_events(path.read_bytes())] == ["commit"]

    def test_record_returns_while_a_write_is_blocked(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        write_started, write_allowed, write_unblocked = (threading.Event() for _ in range(3))
        write = appender.AsyncAppender._write_pending

        def blocked_write(file: appender.AsyncAppender) -> object:
            write_started.set()
            write_allowed.wait(60)
            write_unblocked.set()
            return write(file)

        monkeypatch.setattr(appender.AsyncAppender, "_write_pending", blocked_write)
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=0, rank=0, attempt=1)

        for step in range(100):
            recorder.record(CommitEvent(step=step))
            assert write_started.wait(60)
        assert not write_unblocked.is_set(), "record() waited for the write"
        assert not path.exists()

        write_allowed.set()
        recorder.record(LeaveEvent())
        recorder.flush()
        steps = [json.loads(line).get("step") for line in path.read_text().splitlines()]
        assert steps == [*range(100), None]

    @pytest.mark.parametrize("moves", [True, False])
    def test_it_goes_on_after_its_file_was_renamed_or_removed(self, tmp_path: Path, moves: bool) -> None:
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=0, rank=0, attempt=1)
        recorder.record(BusyEvent(what="before"))
        recorder.flush()
        if moves:
            path.rename(tmp_path / "old")
        else:
            path.unlink()
        recorder.record(BusyEvent(what="after"))
        recorder.flush()
        assert "after" in path.read_text()

    def test_a_script_may_change_its_folder(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.chdir(tmp_path)
        recorder = Recorder("events.jsonl", replica=0, rank=0, attempt=1)
        (tmp_path / "data").mkdir()
        monkeypatch.chdir(tmp_path / "data")
        recorder.record(CommitEvent())
        recorder.flush()
        assert "commit" in (tmp_path / "events.jsonl").read_text()

    def test_a_script_tells_that_it_is_busy(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=3, rank=0, attempt=2)
        monkeypatch.setattr(telemetry, "recorder", lambda: recorder)
        with contextlib.suppress(OSError), telemetry.busy("checkpoint"):
            raise OSError("the disk is full")
        recorder.flush()
        events = [json.loads(line) for line in path.read_text().splitlines()]
        assert [(event["kind"], event["what"]) for event in events] == [("busy", "checkpoint"), ("busy", "")]

    def test_scripts_of_earlier_versions_find_these_functions(self) -> None:
        from launcher.train import tell

        assert (tell.busy, tell.metrics, tell.weights) == (telemetry.busy, telemetry.metrics, telemetry.weights)

    def test_torchfts_records_become_events(self, tmp_path: Path) -> None:
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=3, rank=0, attempt=2)
        recorder.attach_to_torchft()

        extra = {"job_id": "j", "replica_id": "torchtitan_ft_3", "rank": 0, "quorum_id": 5}
        logging.getLogger("torchft_commits").info("", extra={**extra, "step": 9, "commit_result": False})
        recorder.flush()

        (event,) = [json.loads(line) for line in path.read_text().splitlines()]
        assert event["t"] > 0
        assert {k: event[k] for k in ("kind", "replica", "attempt", "step", "committed")} == {
            "kind": "commit",
            "replica": 3,
            "attempt": 2,
            "step": 9,
            "committed": False,
        }
