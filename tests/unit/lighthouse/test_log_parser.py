"""Tests of parsing the lighthouse's log into events."""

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
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.run_metrics import run_to_json
from launcher.tracking.watcher import Watcher

LINE_PREFIX = "2026-11-20T14:31:46.888 [INFO] [torchft::lighthouse] - "
MEMBER = 'QuorumMember { replica_id: "torchtitan_ft_1:3f-a", address: "http://w-1:1", store_address: "w-1:2", step: 302'
QUORUM = f"Quorum! Quorum {{ quorum_id: 4, participants: [{MEMBER}"


def parse_lines(*texts: str) -> tuple[LighthouseLogParser, list[Event]]:
    """Return the parser and the events in these lines, except for the ``steps`` events."""
    parser = LighthouseLogParser()
    events = list(parser.read("".join(f"{text}\n" for text in texts).encode()))
    return parser, [event for event in events if event.kind != "steps"]


@pytest.mark.parametrize("prefix", ["", "0: ", "\x1b[2m"])
@pytest.mark.parametrize(
    "line",
    [
        # torchft-nightly 2026.10.26; 2025-05 to 2025-10; 2024-10
        f'{LINE_PREFIX}{QUORUM}, world_size: 8, data: "", reconfigure_handles: ["{{}}"] }}], created: x }}',
        f'{LINE_PREFIX}{QUORUM}, world_size: 8, shrink_only: false, data: "" }}], created: x }}',
        f"[2026-11-20T14:31:46Z INFO torchft::lighthouse] {QUORUM} }}] }}",
    ],
)
def test_quorum_line_of_every_torchft_version_is_parsed(line: str, prefix: str) -> None:
    parser, (event,) = parse_lines(f"{prefix}{line}\r")
    assert int(event.t) == 1795185106
    assert event.get("quorum_id") == 4
    assert event.get("members") == [(1, "torchtitan_ft_1:3f-a", 302)]
    assert parser.quorum == Quorum(4, ("torchtitan_ft_1:3f-a",))


@pytest.mark.parametrize(
    "request_line",
    [
        "Received quorum request for replica torchtitan_ft_1:3f-a",
        "got quorum request for replica torchtitan_ft_1e2bec276-13c7-484c-bd4e-f3442c74af1d",
    ],
)
def test_lighthouse_log_parser_tracks_waiting_groups_and_quorum_status(request_line: str) -> None:
    status = "Quorum status: only 1, need at least half of 2 healthy workers [1/1 participants healthy][2 heartbeating]"
    parser, events = parse_lines(LINE_PREFIX + request_line, LINE_PREFIX + status)
    assert events == []
    waiting = parser.waiting
    assert (waiting.since, waiting.requested) == (1795185106.888, [1])
    assert waiting.status.startswith("only 1, need at least half")
    parser, _ = parse_lines(LINE_PREFIX + request_line, f"{LINE_PREFIX}{QUORUM} }}] }}")
    assert (parser.waiting.since, parser.waiting.requested) == (None, [])


@pytest.mark.parametrize("address", ["http://w-1:1", "http://w-1:1/", "http://w-1:1/:2"])
def test_host_of_a_member_is_parsed_with_and_without_a_gate(address: str) -> None:
    line = f"{LINE_PREFIX}{QUORUM} }}] }}\n".replace("http://w-1:1", address)
    (event,) = [event for event in LighthouseLogParser(hosts=True).read(line.encode()) if event.kind == "membership"]
    assert event.get("hosts") == [(1, "w-1")]


def parse_in_blocks(data: bytes, split_probability: float) -> list[Event]:
    """Return the events of a log that is read in random blocks of complete lines."""
    rng = random.Random(1)
    parser = LighthouseLogParser()
    events: list[Event] = []
    block = b""
    for line in data.splitlines(keepends=True):
        block += line
        if rng.random() < split_probability:
            events += list(parser.read(block))
            block = b""
    return [*events, *parser.read(block)]


def test_lighthouse_log_gives_same_result_when_read_in_chunks_or_converted_to_event_file(
    recorded_logs: Path, tmp_path: Path
) -> None:
    log = recorded_logs / "lighthouse.log"
    all_events = parse_in_blocks(log.read_bytes(), 0.0)
    assert [event for event in all_events if event.kind == "membership"]
    for split_probability in (0.01, 0.1, 1.0):
        assert parse_in_blocks(log.read_bytes(), split_probability) == all_events
    events = tmp_path / "lighthouse.1.jsonl"
    append_events(events, *all_events)

    def monitor_json(lighthouse: Path) -> dict[str, Any]:
        with Watcher.for_log_files(lighthouse, sorted(recorded_logs.glob("tft-*"))) as watcher:
            watcher.poll(final=True)
            return run_to_json(watcher.snapshot(), diagnose(watcher.snapshot()))

    assert monitor_json(events) == monitor_json(log)


def test_log_parser_resets_quorum_and_waiting_groups_when_lighthouse_restarts() -> None:
    listening, quorum = f"{LINE_PREFIX}Lighthouse listening on: http://x:1", f"{LINE_PREFIX}{QUORUM} }}] }}"
    request_line = f"{LINE_PREFIX}Received quorum request for replica torchtitan_ft_7:u"
    _, events = parse_lines(quorum, request_line, listening, quorum, quorum)
    assert [event.kind for event in events] == ["membership", "listening", "membership"]
    assert (events[1].get("url"), events[1].get("last")) == ("http://x:1", 1795185106.888)
    assert events[2].get("waited").since is None, "requests to the previous lighthouse do not count"


def test_lighthouse_log_line_without_timestamp_uses_previous_timestamp() -> None:
    """Two programs wrote to the same log at the same moment."""
    listening = "[INFO] [torchft::lighthouse] - Lighthouse listening on: http://x:1"
    interleaved = "2026-11-20T14:31:46.888", f"2026-11-20T14:31:46.889 {listening}", f" {listening}"
    _, events = parse_lines(*interleaved)
    assert [event.t for event in events] == [1795185106.889] * 2
    _, events = parse_lines(interleaved[-1], *interleaved)
    assert [event.t for event in events] == [1795185106.888, 1795185106.889, 1795185106.889]
    _, events = parse_lines(interleaved[-1])
    assert events == [], "the log has no timestamp"


def test_lighthouse_log_parser_does_not_parse_timestamp_of_every_quorum_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Parsing every timestamp would take half of the time for a long log."""
    read_times = Mock(wraps=time_in)
    monkeypatch.setattr("launcher.lighthouse.log_parser.time_in", read_times)
    requests = [f"{LINE_PREFIX}Received quorum request for replica torchtitan_ft_{number}:u" for number in range(64)]
    parser, _ = parse_lines(*requests)
    assert len(parser.waiting.requested) == 64
    assert read_times.call_count < 5
