"""Tests of stripping the prefixes that other programs add to log lines, and of normalizing their timestamps."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from launcher.common.timestamps import time_in
from launcher.tracking.logs import line_prefixes
from launcher.tracking.logs.line_prefixes import PrefixStripper
from tests.support.standalone_logs import (
    GROUP_LOGS,
    LIGHTHOUSE_LOG,
    NOW,
    iso_timestamp,
    nanosecond_timestamp,
    status_from_logs,
)

PREFIXES: dict[str, Callable[[str], str]] = {
    "journalctl": lambda line: f"Nov 20 15:20:41 login-0 lighthouse[5878]: {line}",
    "journalctl -o short-iso": lambda line: f"{iso_timestamp(line, '+0000')} login-0 lighthouse[5878]: {line}",
    "journalctl -o short-full": lambda line: f"Fri {iso_timestamp(line).replace('T', ' ')} UTC login-0 app[1]: {line}",
    "kubectl --prefix": lambda line: f"[pod/torchft-7d9f8c6b5-abcde/lighthouse] {line}",
    "kubectl --timestamps": lambda line: f"{nanosecond_timestamp(line)} {line}",
    "kubectl with both": lambda line: f"[pod/a-0/b] {nanosecond_timestamp(line)} {line}",
    "container runtime": lambda line: f"{nanosecond_timestamp(line)} stderr F {line}",
    "docker compose": lambda line: f"trainer-1  | {line}",
    "docker": lambda line: json.dumps({"log": f"{line}\n", "stream": "stderr", "time": nanosecond_timestamp(line)}),
    "Grafana": lambda line: f"{int((time_in(line[:80]) or NOW) * 1000)}\t{nanosecond_timestamp(line)}\t{line}",
    "SkyPilot": lambda line: f"\x1b[36m(worker1, rank=1, pid=2345, ip=10.0.0.1)\x1b[0m {line}",
    "mpirun": lambda line: f"[1,1]<stderr>: {line}",
    "colour": lambda line: f"\x1b[31m{line}\x1b[39m",
}


@pytest.mark.parametrize("kind", PREFIXES)
def test_log_collector_prefixes_do_not_change_status(
    kind: str, reference_status: dict[str, Any], tmp_path: Path
) -> None:
    copies = []
    for path in (LIGHTHOUSE_LOG, *GROUP_LOGS):
        copies.append(tmp_path / path.name)
        copies[-1].write_text("".join(f"{PREFIXES[kind](line)}\n" for line in path.read_text().splitlines()))
    assert status_from_logs(*copies) == reference_status


def test_log_line_without_timestamp_inherits_log_collector_timestamp_with_inferred_year() -> None:
    strip = PrefixStripper(NOW)
    assert strip(b"2026-05-18T16:04:20.500Z stderr F MemoryError\n") == b"2026-05-18T16:04:20.500Z MemoryError\n"
    assert PrefixStripper(NOW)(b"Nov  2 15:20:41 w app[1]: x\n") == b"2026-11-02T15:20:41 x\n"
    assert PrefixStripper(NOW)(b"Dec 24 15:20:41 w app[1]: x\n") == b"2025-12-24T15:20:41 x\n", (
        "a date in the future must belong to the previous year"
    )


def test_word_before_timestamp_is_not_stripped_as_log_collector_prefix() -> None:
    log = b"TimeoutError: 2026-05-18 16:04:20 is over\n[titan] 2026-05-18 16:04:20,500 - root - INFO - step: 1\n"
    assert PrefixStripper(NOW)(log) == log


def test_log_line_split_by_container_runtime_is_reassembled() -> None:
    """A container runtime splits lines after 16 KB."""
    strip, head = PrefixStripper(NOW), b"2026-05-18T16:04:20.500Z stderr "
    first = strip(head + b"P 2026-05-18T16:04:20 Quor\n" + head + b"P um! \n")
    assert first == b""
    assert strip(head + b"F Quorum\n" + head + b"F next\n").splitlines() == [
        b"2026-05-18T16:04:20.500Z 2026-05-18T16:04:20 Quorum! Quorum",
        b"2026-05-18T16:04:20.500Z next",
    ]


def test_end_of_daylight_saving_time_does_not_distort_incidents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Daylight saving time ends at 03:00, when the clock goes back to 02:00."""
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    line_prefixes._utc_offset.cache_clear()
    try:
        start = 1792889940.0  # 2026-10-25 02:59, in summer time
        copy = tmp_path / "lighthouse.log"
        with copy.open("w") as file:
            for line in LIGHTHOUSE_LOG.read_text().splitlines():
                t = start + (time_in(line[:80], utc=True) or 0) - (time_in(LIGHTHOUSE_LOG.read_text(), utc=True) or 0)
                stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(t))
                file.write(f"{stamp}.{int(t % 1 * 1000):03d}{line[23:]}\n")
        [actual], [expected] = status_from_logs(copy)["incidents"], status_from_logs(LIGHTHOUSE_LOG)["incidents"]
        assert actual["survivor_stall_s"] == pytest.approx(expected["survivor_stall_s"], abs=0.01)
        assert actual["unknown"] == expected["unknown"]
        assert actual["replica"] == expected["replica"]
        assert actual["first_sign"] < actual["recovered_at"]
    finally:
        monkeypatch.undo()
        time.tzset()
        line_prefixes._utc_offset.cache_clear()
