"""Tests of numbering a replica group's attempts, and of the requests that they receive."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from launcher.run.mailbox import Mailbox, claim_next_attempt, latest_attempt, request_restart


def test_claim_next_attempt_returns_increasing_numbers_from_1(hostile_dir: Path) -> None:
    folder = hostile_dir / "0.lease"
    assert latest_attempt(folder) is None, "the folder does not exist yet"
    assert [claim_next_attempt(folder, "a"), claim_next_attempt(folder, "b" * 200)] == [1, 2]
    assert latest_attempt(folder) == 2


def test_concurrent_claims_get_distinct_attempt_numbers(tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as pool:
        numbers = list(pool.map(lambda _: claim_next_attempt(tmp_path, "h"), range(80)))
    assert sorted(numbers) == list(range(1, 81))


def test_restart_request_is_accepted_despite_clock_skew_but_dropped_after_long_pause_in_polling(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a long disk outage, a request may be obsolete. The guardian repeats it if it is not."""
    now = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    mailbox = Mailbox(tmp_path, 1, lambda question: None)
    request_restart(tmp_path, 1)
    for seconds, must_restart in (100, False), (1, False):
        now[0] += seconds
        mailbox.poll()
        assert mailbox.restart_requested is must_restart

    monkeypatch.setattr(time, "time", lambda: 1000.0)
    request_restart(tmp_path, 1)
    monkeypatch.setattr(time, "time", lambda: 2000.0)
    mailbox.poll()
    assert mailbox.restart_requested
