"""Ranks that wait for one of them are found, though nothing fails."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import replace

import pytest

from launcher.recovery.hangs import blocking_ranks
from launcher.recovery.hangs.blamed_rank import Blame, CollectiveCall, RankFault, RankSnapshot, StackFrame


def ranks(late: float, *, with_stacks: bool) -> Sequence[RankSnapshot]:
    """Rank 1 comes so much later than rank 0 to every second collective, and is not at the last one yet."""
    stack = [StackFrame(file="/home/me/data.py", line=7, function="read")] if with_stacks else []
    now = time.time()
    first = [CollectiveCall("0", n, "all_reduce", t=now - 40 + n, done=n < 20) for n in range(1, 21)]
    second = [call._replace(t=call.t + late * (call.number % 2), done=True) for call in first[:-1]]
    return [RankSnapshot(rank=0, node="w0", calls=first), RankSnapshot(rank=1, node="w0", calls=second, stack=stack)]


def test_a_slow_rank_is_told_once_with_its_line_and_again_when_that_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_ranks, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(blocking_ranks, "SAMPLE_INTERVAL_SECONDS", 0.0)
    told: list[Blame | None] = []
    looks: list[bool] = []
    over = threading.Event()

    def tell(found: Blame | None) -> None:
        told.append(found)
        if len(told) == 2:
            over.set()

    def look(with_stacks: bool) -> Sequence[RankSnapshot]:
        looks.append(with_stacks)
        return ranks(0.9 if looks.count(False) < 5 else 0.0, with_stacks=with_stacks)

    blocking_ranks.watch_for_blocking_rank(look, tell, over)
    slow, usual = told
    assert slow is not None
    assert (slow.fault, slow.ranks[0].rank, str(slow.ranks[0].line)) == (RankFault.SLOW, 1, "data.py:7")
    assert usual is None
    assert looks.count(True) == blocking_ranks.REQUIRED_SAMPLES, "its line is looked for once"


def test_the_line_of_a_slow_rank_is_found_though_the_others_wait_only_at_the_end_of_a_long_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(blocking_ranks, "SAMPLE_INTERVAL_SECONDS", 0.0)
    looks = 0

    def look(with_stacks: bool) -> Sequence[RankSnapshot]:
        nonlocal looks
        looks += 1
        waiting, slow = ranks(0.9, with_stacks=with_stacks)
        others_wait = looks == 1 or looks % 100 > 80
        return [waiting if others_wait else replace(waiting, calls=slow.calls), slow]

    found = blocking_ranks.find_blocking_rank(look)
    assert found is not None
    assert str(blocking_ranks.sample_slow_line(found, look).ranks[0].line) == "data.py:7"


def test_a_hang_is_told_if_no_other_replica_group_misses_this_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_ranks, "HANG_TIMEOUT_SECONDS", 10.0)
    found = blocking_ranks.find_blocking_rank(lambda with_stacks: ranks(0.0, with_stacks=with_stacks))
    assert found is not None
    assert found.message == "rank 1 on w0 did not enter all_reduce 20; it is in data.py:7"


def test_ranks_that_may_record_a_cuda_graph_are_asked_only_once_they_do_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(blocking_ranks, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(blocking_ranks, "HANG_TIMEOUT_SECONDS", 0.2)
    over = threading.Event()
    steps = iter(range(50))
    asked_after: list[int | None] = []

    def look(with_stacks: bool) -> Sequence[RankSnapshot]:
        asked_after.append(next(steps, None))
        return ranks(0.9, with_stacks=with_stacks)

    def tell(found: Blame | None) -> None:
        assert found is not None
        assert found.fault is RankFault.ABSENT, "nobody is only slow: these programs run ahead of their GPUs"
        over.set()

    blocking_ranks.watch_for_blocking_rank(look, tell, over, progress=lambda: next(steps, None))
    assert set(asked_after) == {None}
