"""Tests of reading events from a run's growing log files."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from launcher.common.errors import QueryError
from launcher.monitor.display.follow import print_status
from launcher.tracking.logs import line_reader
from launcher.tracking.logs.event_stream import RunDirSource
from launcher.tracking.watcher import Watcher

CANCELLED = "*** JOB 7 ON worker-1 CANCELLED AT 2026-11-20T14:31:46"


# -- files -----------------------------------------------------------------------------------


@pytest.fixture
def event_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of an event file that is read in chunks shorter than a line."""
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 16)
    return tmp_path / "a_0.events.jsonl"


def test_watcher_reports_read_error_for_missing_log_until_it_appears(event_file: Path) -> None:
    with Watcher.for_log_files(None, [event_file]) as watcher:
        watcher.poll(final=True)
        assert watcher.read_errors == {str(event_file): "No such file or directory"}
        event_file.touch()
        watcher.poll(final=True)
        assert watcher.read_errors == {}


def test_partial_event_line_is_read_only_when_complete(event_file: Path) -> None:
    event = json.dumps({"t": 5.0, "kind": "launch", "replica": 0, "attempt": 1, "host": "w"})
    event_file.write_text(event[:40])
    with Watcher.for_log_files(None, [event_file]) as watcher:
        assert watcher.poll(final=True) == []
        with event_file.open("a") as file:
            file.write(f"{event[40:]}\n")
        assert len(watcher.poll(final=True)) == 1


def test_invalid_event_lines_are_skipped_and_later_event_is_read(event_file: Path) -> None:
    commit_without_step = json.dumps({"t": 6, "kind": "commit", "replica": 0})
    launch = json.dumps({"t": 7, "kind": "launch", "replica": 0, "attempt": 1, "host": "w"})
    event_file.write_text(f"not an event\n{commit_without_step}\n{launch}\n")
    with Watcher.for_log_files(None, [event_file]) as watcher:
        assert [notice.t for notice in watcher.poll(final=True)] == [7]
        assert watcher.read_errors == {}


def test_old_weights_events_are_downsampled_but_latest_are_all_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 4096)
    steps = []
    path = tmp_path / "a_0.events.jsonl"
    line = '{"t":5.0,"kind":"weights","replica":0,"rank":0,"step":%d,"hash":"a"}\n'
    path.write_text("".join(line % step for step in range(1, 1001)))

    with Watcher.for_log_files(None, [path]) as watcher:
        watcher.on_event = lambda state, event: steps.append(event.get("step"))
        watcher.poll(final=True)

    old_steps = [step for step in steps if step < 800]
    assert old_steps == [*range(1, 10), *range(100, 800, 100)]
    assert steps[-5:] == [*range(996, 1001)]


@pytest.mark.parametrize("is_lighthouse_log", [True, False])
def test_status_fails_if_the_only_log_contains_no_torchft_output(tmp_path: Path, is_lighthouse_log: bool) -> None:
    log = tmp_path / "some.log"
    log.write_text("hello\n" * 6)
    output: list[str] = []
    with Watcher.for_log_files(log, []) if is_lighthouse_log else Watcher.for_log_files(None, [log]) as watcher:
        assert print_status(watcher, echo=output.append) == QueryError.exit_code
    assert "the file contains no torchft output" in "\n".join(output)


def test_status_accepts_log_without_torchft_output_if_another_log_has_some(tmp_path: Path) -> None:
    log = tmp_path / "some.log"
    log.write_text("INFO torchft.manager: starting\n")
    errors = tmp_path / "errors.log"
    errors.write_text("a warning\n")
    with Watcher.for_log_files(None, [log, errors]) as watcher:
        assert print_status(watcher, echo=lambda line: None) == 0


def test_text_log_of_group_is_polled_less_often_while_group_is_training(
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
