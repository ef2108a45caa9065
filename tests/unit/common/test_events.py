"""Events as lines of JSON, and the time stamps of logs."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from launcher.common.events import Event, append_events, as_line, parse_event, read_events


def test_what_is_written_is_read_again(hostile_dir: Path) -> None:
    events = [
        Event(t=1.5, kind="queued", replica=3, fields={"reason": 'ü "x"\n'}),
        Event(t=2.5, kind="resize", fields={"replicas": 4}),
    ]

    append_events(hostile_dir / "events.jsonl", events[0])
    append_events(hostile_dir / "events.jsonl", events[1])

    found = list(read_events((hostile_dir / "events.jsonl").read_bytes()))
    assert [(e.t, e.kind, e.replica, e.fields) for e in found] == [(e.t, e.kind, e.replica, e.fields) for e in events]


@pytest.mark.parametrize("half", [b'{"t":2,"kind":"com', b'{"t":2,"kind":"gpu","host":"w1"', b'{"t":2,"kind":"exit"}'])
def test_an_event_is_read_also_after_one_that_a_full_disk_has_cut_off(tmp_path: Path, half: bytes) -> None:
    """Only what reads them joins them: all ranks of a group write to one file, so nobody who writes knows how it
    ends."""
    path = tmp_path / "events.jsonl"
    before = b'{"t":1,"kind":"commit"}\n' + half
    path.write_bytes(before)
    events = [Event(t=3.0, kind="launch", replica=1), Event(t=4.0, kind="exit", replica=1)]
    append_events(path, *events)

    written = path.read_bytes()
    assert written == before + "".join(map(as_line, events)).encode()
    for is_past in (False, True):
        assert [event.kind for event in read_events(written, is_past=is_past)] == ["commit", "launch", "exit"]


def test_every_line_is_json_also_if_a_loss_is_no_number() -> None:
    def refuse(name: str) -> None:
        raise AssertionError(f"{name} is not JSON")

    line = as_line(Event(t=1.0, kind="metrics", fields={"loss": math.nan, "grad_norm": [-math.inf]}))
    found = json.loads(line, parse_constant=refuse)
    assert math.isnan(float(found["loss"]))
    assert float(found["grad_norm"][0]) == -math.inf
    event = parse_event(line.encode())
    assert event is not None
    assert math.isnan(event.get("loss")), "programs that read events get a number"


@pytest.mark.parametrize(
    "line", [b"", b"{}", b"null", b"[1]", b"\xff", b'{"t":"x","kind":"a"}', b'{"t":1,"kind":"comm']
)
def test_a_line_that_tells_nothing_is_no_event(line: bytes) -> None:
    assert parse_event(line) is None


def test_the_past_tells_now_and_then_where_the_time_of_steps_went() -> None:
    """Every process tells it each ten seconds, for months."""
    lines = []
    for t in range(1_800_000_000, 1_800_002_000, 10):
        fields = {"rank": 0, "step": 37, "hash": "ab", "seconds": {"read": 0.1}}
        lines.append(as_line(Event(t=t + 0.5, kind="weights", replica=1, fields=fields)))
        del fields["seconds"]
        lines.append(as_line(Event(t=t + 0.5, kind="weights", replica=1, fields=fields)))

    block = "".join(lines).encode()
    assert len([*read_events(block)]) == 400
    assert [event.t % 1000 for event in read_events(block, is_past=True)] == [0.5, 10.5, 0.5, 10.5]


def test_the_past_tells_hardly_more_than_the_ends_of_an_unbroken_row_of_commits() -> None:
    """Of six weeks with 64 replica groups, there are 150 million commits."""
    lines = []
    for step in range(100):
        for committed in (False, True) if step == 50 else (True,):
            fields = {"rank": 0, "step": step, "committed": committed}
            lines.append(as_line(Event(t=1_800_000_000.0 + step, kind="commit", replica=1, fields=fields)))
        lines.append(as_line(Event(t=1_800_000_000.5 + step, kind="metrics", replica=1, fields={"step": step + 1})))

    found = [*read_events("".join(lines).encode(), is_past=True)]
    steps = [event.get("step") for event in found if event.kind == "commit"]
    assert steps == [0, 1, 2, 22, 42, 47, 48, 49, 50, 50, 51, 52, 72, 92, 97, 98, 99]
    assert sum(event.kind == "metrics" for event in found) == 100
