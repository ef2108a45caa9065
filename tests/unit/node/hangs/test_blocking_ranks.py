"""Tests of detecting a rank that blocks the other ranks although nothing fails."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import replace

import pytest

from launcher.node.hangs import blocking_ranks
from launcher.node.hangs.blamed_rank import Blame, CollectiveCall, RankFault, RankSnapshot, StackFrame


def two_ranks(late: float, *, with_stacks: bool) -> Sequence[RankSnapshot]:
    """Return two ranks. Rank 1 is ``late`` seconds late for every second collective, and has not entered the
    last one.
    """
    stack = [StackFrame(file="/home/me/data.py", line=7, function="read")] if with_stacks else []
    now = time.time()
    first = [CollectiveCall("0", n, "all_reduce", t=now - 40 + n, done=n < 20) for n in range(1, 21)]
    second = [call._replace(t=call.t + late * (call.number % 2), done=True) for call in first[:-1]]
    return [RankSnapshot(rank=0, node="w0", calls=first), RankSnapshot(rank=1, node="w0", calls=second, stack=stack)]


def test_slow_rank_is_reported_once_with_its_source_line_and_then_cleared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_ranks, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(blocking_ranks, "SAMPLE_INTERVAL_SECONDS", 0.0)
    reports: list[Blame | None] = []
    inspections: list[bool] = []
    stop = threading.Event()

    def report(blame: Blame | None) -> None:
        reports.append(blame)
        if len(reports) == 2:
            stop.set()

    def inspect(with_stacks: bool) -> Sequence[RankSnapshot]:
        inspections.append(with_stacks)
        return two_ranks(0.9 if inspections.count(False) < 5 else 0.0, with_stacks=with_stacks)

    blocking_ranks.watch_for_blocking_rank(inspect, report, stop)
    slow, cleared = reports
    assert slow is not None
    assert (slow.fault, slow.ranks[0].rank, str(slow.ranks[0].line)) == (RankFault.SLOW, 1, "data.py:7")
    assert cleared is None
    assert inspections.count(True) == blocking_ranks.REQUIRED_SAMPLES, "the stacks must be sampled in only one round"


def test_source_line_of_slow_rank_is_sampled_even_if_peers_wait_only_at_step_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(blocking_ranks, "SAMPLE_INTERVAL_SECONDS", 0.0)
    inspections = 0

    def inspect(with_stacks: bool) -> Sequence[RankSnapshot]:
        nonlocal inspections
        inspections += 1
        waiting, slow = two_ranks(0.9, with_stacks=with_stacks)
        others_wait = inspections == 1 or inspections % 100 > 80
        return [waiting if others_wait else replace(waiting, calls=slow.calls), slow]

    blame = blocking_ranks.find_blocking_rank(inspect)
    assert blame is not None
    assert str(blocking_ranks.sample_slow_line(blame, inspect).ranks[0].line) == "data.py:7"


def test_find_blocking_rank_names_rank_that_missed_collective_after_hang_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(blocking_ranks, "HANG_TIMEOUT_SECONDS", 10.0)
    blame = blocking_ranks.find_blocking_rank(lambda with_stacks: two_ranks(0.0, with_stacks=with_stacks))
    assert blame is not None
    assert blame.message == "rank 1 on w0 did not enter all_reduce 20; it is in data.py:7"


def test_watcher_with_progress_callback_inspects_ranks_only_after_progress_stops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(blocking_ranks, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(blocking_ranks, "HANG_TIMEOUT_SECONDS", 0.2)
    stop = threading.Event()
    steps = iter(range(50))
    steps_at_inspection: list[int | None] = []

    def inspect(with_stacks: bool) -> Sequence[RankSnapshot]:
        steps_at_inspection.append(next(steps, None))
        return two_ranks(0.9, with_stacks=with_stacks)

    def report(blame: Blame | None) -> None:
        assert blame is not None
        assert blame.fault is RankFault.ABSENT, (
            "slowness cannot be measured, because these ranks run ahead of their GPUs"
        )
        stop.set()

    blocking_ranks.watch_for_blocking_rank(inspect, report, stop, progress=lambda: next(steps, None))
    assert set(steps_at_inspection) == {None}
