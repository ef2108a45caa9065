"""What a lighthouse says: every form of its lines, and the same events however they reach the monitor."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from launcher.common.events import Event, append_events
from launcher.common.timestamps import time_in
from launcher.lighthouse.log_parser import LighthouseLogParser
from launcher.lighthouse.registry import Quorum
from launcher.monitor.display.run_metrics import run_to_json
from launcher.monitor.watcher import Watcher

NOW = "2026-11-20T14:31:46.888 [INFO] [torchft::lighthouse] - "
MEMBER = 'QuorumMember { replica_id: "torchtitan_ft_1:3f-a", address: "http://w-1:1", store_address: "w-1:2", step: 302'
QUORUM = f"Quorum! Quorum {{ quorum_id: 4, participants: [{MEMBER}"


def read(*texts: str) -> tuple[LighthouseLogParser, list[Event]]:
    """What is found in these lines, but for the steps that every quorum names."""
    reader = LighthouseLogParser()
    found = list(reader.read("".join(f"{text}\n" for text in texts).encode()))
    return reader, [event for event in found if event.kind != "steps"]


@pytest.mark.parametrize("before", ["", "0: ", "\x1b[2m"])
@pytest.mark.parametrize(
    "line",
    [
        # torchft-nightly 2026.10.26; 2025-05 to 2025-10; 2024-10
        f'{NOW}{QUORUM}, world_size: 8, data: "", reconfigure_handles: ["{{}}"] }}], created: x }}',
        f'{NOW}{QUORUM}, world_size: 8, shrink_only: false, data: "" }}], created: x }}',
        f"[2026-11-20T14:31:46Z INFO torchft::lighthouse] {QUORUM} }}] }}",
    ],
)
def test_a_quorum_is_read_from_the_log_of_every_version(line: str, before: str) -> None:
    reader, (event,) = read(f"{before}{line}\r")
    assert int(event.t) == 1795185106
    assert event.get("quorum_id") == 4
    assert event.get("members") == [(1, "torchtitan_ft_1:3f-a", 302)]
    assert reader.quorum == Quorum(4, ("torchtitan_ft_1:3f-a",))


@pytest.mark.parametrize(
    "asks",
    [
        "Received quorum request for replica torchtitan_ft_1:3f-a",
        "got quorum request for replica torchtitan_ft_1e2bec276-13c7-484c-bd4e-f3442c74af1d",
    ],
)
def test_the_log_tells_who_waits_and_why(asks: str) -> None:
    status = "Quorum status: only 1, need at least half of 2 healthy workers [1/1 participants healthy][2 heartbeating]"
    reader, events = read(NOW + asks, NOW + status)
    assert events == []
    waiting = reader.waiting
    assert (waiting.since, waiting.requested) == (1795185106.888, [1])
    assert waiting.status.startswith("only 1, need at least half")
    reader, _ = read(NOW + asks, f"{NOW}{QUORUM} }}] }}")
    assert (reader.waiting.since, reader.waiting.requested) == (None, [])


def in_blocks(data: bytes, chance: float) -> list[Event]:
    """The events of a log that is read in random runs of whole lines."""
    chances = random.Random(1)
    reader = LighthouseLogParser()
    found: list[Event] = []
    block = b""
    for line in data.splitlines(keepends=True):
        block += line
        if chances.random() < chance:
            found += list(reader.read(block))
            block = b""
    return [*found, *reader.read(block)]


def test_however_it_is_cut_and_as_events_too_it_says_the_same(recorded_logs: Path, tmp_path: Path) -> None:
    log = recorded_logs / "lighthouse.log"
    whole = in_blocks(log.read_bytes(), 0.0)
    assert [event for event in whole if event.kind == "membership"]
    for chance in (0.01, 0.1, 1.0):
        assert in_blocks(log.read_bytes(), chance) == whole
    events = tmp_path / "lighthouse.1.jsonl"
    append_events(events, *whole)

    def told(lighthouse: Path) -> dict[str, Any]:
        with Watcher.for_log_files(lighthouse, sorted(recorded_logs.glob("tft-*"))) as watcher:
            watcher.poll(final=True)
            return run_to_json(watcher.snapshot(), watcher.update_findings())

    assert told(events) == told(log)


def test_a_restarted_lighthouse_counts_from_one_again() -> None:
    listening, quorum = f"{NOW}Lighthouse listening on: http://x:1", f"{NOW}{QUORUM} }}] }}"
    asked = f"{NOW}Received quorum request for replica torchtitan_ft_7:u"
    _, events = read(quorum, asked, listening, quorum, quorum)
    assert [event.kind for event in events] == ["membership", "listening", "membership"]
    assert (events[1].get("url"), events[1].get("last")) == ("http://x:1", 1795185106.888)
    assert events[2].get("waited").since is None, "who had asked the one before does not count"


def test_a_line_without_a_time_has_that_of_the_line_before() -> None:
    """Two programs have written into one log at the same moment."""
    listening = "[INFO] [torchft::lighthouse] - Lighthouse listening on: http://x:1"
    glued = "2026-11-20T14:31:46.888", f"2026-11-20T14:31:46.889 {listening}", f" {listening}"
    _, events = read(*glued)
    assert [event.t for event in events] == [1795185106.889] * 2
    _, events = read(glued[-1], *glued)
    assert [event.t for event in events] == [1795185106.888, 1795185106.889, 1795185106.889]
    _, events = read(glued[-1])
    assert events == [], "nobody has told when that was"


def test_only_the_times_that_matter_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would take half of the time in which a long log is read."""
    read_times = Mock(wraps=time_in)
    monkeypatch.setattr("launcher.lighthouse.log_parser.time_in", read_times)
    asked = [f"{NOW}Received quorum request for replica torchtitan_ft_{number}:u" for number in range(64)]
    reader, _ = read(*asked)
    assert len(reader.waiting.requested) == 64
    assert read_times.call_count < 5
