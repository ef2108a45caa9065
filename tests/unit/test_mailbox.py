"""Which copy of a replica group goes on, and what it is told."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from launcher.mailbox import Mailbox, claim_next_attempt, latest_attempt, request_restart


def test_every_start_is_newer_than_those_before(hostile_dir: Path) -> None:
    folder = hostile_dir / "0.lease"
    assert latest_attempt(folder) is None, "it cannot be seen"
    assert [claim_next_attempt(folder, "a"), claim_next_attempt(folder, "b" * 200)] == [1, 2]
    assert latest_attempt(folder) == 2


def test_two_that_start_at_once_get_two_numbers(tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as pool:
        got = list(pool.map(lambda _: claim_next_attempt(tmp_path, "h"), range(80)))
    assert sorted(got) == list(range(1, 81))


def test_an_order_to_restart_counts_whatever_the_clock_of_the_node_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the disk was away for long, its reason may be gone. The guardian repeats it if it is not."""
    now = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    told = Mailbox(tmp_path, 1, lambda question: None)
    request_restart(tmp_path, 1)
    for seconds, must_restart in (100, False), (1, False):
        now[0] += seconds
        told.poll()
        assert told.restart_requested is must_restart

    monkeypatch.setattr(time, "time", lambda: 1000.0)
    request_restart(tmp_path, 1)
    monkeypatch.setattr(time, "time", lambda: 2000.0)
    told.poll()
    assert told.restart_requested
