"""The log files of a run: how they are read, and every kind of line, with what it says about a loss."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from launcher.common.errors import BlindError
from launcher.monitor.display.follow import print_status
from launcher.monitor.logs import line_reader
from launcher.monitor.logs.event_stream import RunDirSource
from launcher.monitor.watcher import Watcher

CANCELLED = "*** JOB 7 ON worker-1 CANCELLED AT 2026-11-20T14:31:46"


# -- files -----------------------------------------------------------------------------------


@pytest.fixture
def growing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file of events, of which less than a line is read in one go."""
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 16)
    return tmp_path / "a_0.events.jsonl"


def test_a_file_that_is_missing_is_told_of_until_it_is_there(growing: Path) -> None:
    with Watcher.for_log_files(None, [growing]) as watcher:
        watcher.poll(final=True)
        assert watcher.read_errors == {str(growing): "No such file or directory"}
        growing.touch()
        watcher.poll(final=True)
        assert watcher.read_errors == {}


def test_a_file_that_grows_is_read_in_whole_lines(growing: Path) -> None:
    event = json.dumps({"t": 5.0, "kind": "launch", "replica": 0, "attempt": 1, "host": "w"})
    growing.write_text(event[:40])
    with Watcher.for_log_files(None, [growing]) as watcher:
        assert watcher.poll(final=True) == []
        with growing.open("a") as file:
            file.write(f"{event[40:]}\n")
        assert len(watcher.poll(final=True)) == 1


def test_lines_that_are_no_events_are_left_out(growing: Path) -> None:
    growing.write_text('not an event\n{"t": 6, "kind": "commit", "replica": 0}\n')  # the second one has no step
    with Watcher.for_log_files(None, [growing]) as watcher:
        assert watcher.poll(final=True) == []
        assert watcher.read_errors == {}


def test_the_newest_weights_of_a_long_run_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 4096)
    read = []
    path = tmp_path / "a_0.events.jsonl"
    line = '{"t":5.0,"kind":"weights","replica":0,"rank":0,"step":%d,"hash":"a"}\n'
    path.write_text("".join(line % step for step in range(1, 1001)))

    with Watcher.for_log_files(None, [path]) as watcher:
        watcher.on_event = lambda state, event: read.append(event.get("step"))
        watcher.poll(final=True)

    past = [step for step in read if step < 800]
    assert past == [*range(1, 10), *range(100, 800, 100)]
    assert read[-5:] == [*range(996, 1001)]


@pytest.mark.parametrize("is_of_lighthouse", [True, False])
def test_the_log_of_another_program_does_not_look_healthy(tmp_path: Path, is_of_lighthouse: bool) -> None:
    log = tmp_path / "some.log"
    log.write_text("hello\n" * 6)
    said: list[str] = []
    with Watcher.for_log_files(log, []) if is_of_lighthouse else Watcher.for_log_files(None, [log]) as watcher:
        assert print_status(watcher, echo=said.append) == BlindError.exit_code
    assert "the file contains no torchft output" in "\n".join(said)


def test_a_log_of_errors_may_have_nothing_of_torchft(tmp_path: Path) -> None:
    log = tmp_path / "some.log"
    log.write_text("INFO torchft.manager: starting\n")
    errors = tmp_path / "errors.log"
    errors.write_text("a warning\n")
    with Watcher.for_log_files(None, [log, errors]) as watcher:
        assert print_status(watcher, echo=lambda line: None) == 0


def test_a_large_run_reads_text_logs_rarely_and_sooner_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = [tmp_path / f"tft-7_{replica}.err" for replica in (0, 1)]
    for log in logs:
        log.touch()
    source = RunDirSource(tmp_path)

    def read_at(t: float) -> list[int | None]:
        monkeypatch.setattr(time, "monotonic", lambda: t)
        return [event.replica for event in source.read_new_events(final=False, training={0})]

    assert read_at(0) == []
    for log in logs:
        log.write_text(f"slurmstepd: error: {CANCELLED} DUE TO TIME LIMIT ***\n")
    assert [read_at(t) for t in (5, 10, 59, 60)] == [[], [1], [], [0]]
