"""Tests of writing and reading events as JSON lines."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from launcher.common.events import Event, append_events, as_line, parse_event, read_events, search_events


def test_events_round_trip_through_event_file(hostile_dir: Path) -> None:
    events = [
        Event(t=1.5, kind="queued", replica=3, fields={"reason": 'ü "x"\n'}),
        Event(t=2.5, kind="resize", fields={"replicas": 4}),
    ]

    append_events(hostile_dir / "events.jsonl", events[0])
    append_events(hostile_dir / "events.jsonl", events[1])

    loaded = list(read_events((hostile_dir / "events.jsonl").read_bytes()))
    assert [(e.t, e.kind, e.replica, e.fields) for e in loaded] == [(e.t, e.kind, e.replica, e.fields) for e in events]


@pytest.mark.parametrize(
    "truncated_line", [b'{"t":2,"kind":"com', b'{"t":2,"kind":"gpu","host":"w1"', b'{"t":2,"kind":"exit"}']
)
def test_read_events_recovers_event_appended_after_truncated_line(tmp_path: Path, truncated_line: bytes) -> None:
    """The reader must handle this: all ranks of a group share one file, so a writer cannot tell how it ends."""
    path = tmp_path / "events.jsonl"
    before = b'{"t":1,"kind":"commit"}\n' + truncated_line
    path.write_bytes(before)
    events = [Event(t=3.0, kind="launch", replica=1), Event(t=4.0, kind="exit", replica=1)]
    append_events(path, *events)

    written = path.read_bytes()
    assert written == before + "".join(map(as_line, events)).encode()
    for is_past in (False, True):
        assert [event.kind for event in read_events(written, is_past=is_past)] == ["commit", "launch", "exit"]


def test_event_with_nan_or_infinity_is_written_as_valid_json() -> None:
    def reject_constant(name: str) -> None:
        raise AssertionError(f"{name} is not JSON")

    line = as_line(Event(t=1.0, kind="metrics", fields={"loss": math.nan, "grad_norm": [-math.inf]}))
    parsed = json.loads(line, parse_constant=reject_constant)
    assert math.isnan(float(parsed["loss"]))
    assert float(parsed["grad_norm"][0]) == -math.inf
    event = parse_event(line.encode())
    assert event is not None
    assert math.isnan(event.get("loss")), "parse_event must convert the value back to a float"


@pytest.mark.parametrize(
    "line", [b"", b"{}", b"null", b"[1]", b"\xff", b'{"t":"x","kind":"a"}', b'{"t":1,"kind":"comm']
)
def test_parse_event_returns_none_for_invalid_line(line: bytes) -> None:
    assert parse_event(line) is None


def test_read_events_downsamples_old_step_timings() -> None:
    """Every process reports its step timings every ten seconds, possibly for months."""
    lines = []
    for t in range(1_800_000_000, 1_800_002_000, 10):
        fields = {"rank": 0, "step": 37, "hash": "ab", "seconds": {"read": 0.1}}
        lines.append(as_line(Event(t=t + 0.5, kind="weights", replica=1, fields=fields)))
        del fields["seconds"]
        lines.append(as_line(Event(t=t + 0.5, kind="weights", replica=1, fields=fields)))

    block = "".join(lines).encode()
    assert len([*read_events(block)]) == 400
    assert [event.t % 1000 for event in read_events(block, is_past=True)] == [0.5, 10.5, 0.5, 10.5]


def test_read_events_downsamples_old_commits_but_keeps_those_around_a_failed_commit() -> None:
    """Six weeks of training with 64 replica groups produce 150 million commits."""
    lines = []
    for step in range(100):
        for committed in (False, True) if step == 50 else (True,):
            fields = {"rank": 0, "step": step, "committed": committed}
            lines.append(as_line(Event(t=1_800_000_000.0 + step, kind="commit", replica=1, fields=fields)))
        lines.append(as_line(Event(t=1_800_000_000.5 + step, kind="metrics", replica=1, fields={"step": step + 1})))

    events = [*read_events("".join(lines).encode(), is_past=True)]
    steps = [event.get("step") for event in events if event.kind == "commit"]
    assert steps == [0, 1, 2, 22, 42, 47, 48, 49, 50, 50, 51, 52, 72, 92, 97, 98, 99]
    assert sum(event.kind == "metrics" for event in events) == 100


def test_search_finds_each_event_once_across_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr("launcher.common.events._SEARCH_BLOCK_BYTES", 50)
    lines = [f'{{"t":{t},"kind":"{"start" if t % 3 else "commit"}","host":"start"}}' for t in range(1, 21)]
    (tmp_path / "log").write_text("\n".join(['{"t":0,"kind":"start', *lines]))
    assert [event.t for event in search_events(tmp_path / "log", b"start")] == [*range(1, 21)]
    assert [event.t for event in search_events(tmp_path / "log", b"commit")] == [*range(3, 21, 3)]
