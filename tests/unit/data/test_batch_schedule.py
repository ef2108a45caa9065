"""The invariants of the elastic batch hold on random histories of losses, heals, split commits and rollbacks."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass

import pytest

from launcher.data.batch_advice import Batch
from launcher.data.batch_schedule import (
    MAX_ENTRIES,
    MIXED_HISTORY,
    BatchSchedule,
    HistoryVerdict,
    elastic_size,
    history_verdict,
)


@dataclass(frozen=True)
class Shard:
    """One rank's training state. The micro-batches of each step stand for the weights."""

    schedule: BatchSchedule
    weights: tuple[range, ...] = ()

    def after(self, schedule: BatchSchedule) -> Shard:
        step = len(self.weights)
        first = step * schedule.full - schedule.shortfall(step)
        return Shard(schedule, (*self.weights, range(first, first + schedule.size(step))))


def form_quorum(
    groups: dict[int, list[Shard]], members: list[int], initial: Shard, case_counts: Counter[str]
) -> list[int]:
    """Heal each rank as torchft does, restart groups as their verdicts require, and return the groups that train."""
    step = max(len(groups[member][0].weights) for member in members)
    sources = [groups[member] for member in members if len(groups[member][0].weights) == step]
    for number, member in enumerate(members):
        if len(groups[member][0].weights) < step:
            groups[member] = [sources[(number + rank) % len(sources)][rank] for rank in range(2)]

    digests = [
        first.schedule.digest if first.schedule == second.schedule else MIXED_HISTORY
        for first, second in (groups[member] for member in members)
    ]
    case_counts["mixed"] += MIXED_HISTORY in digests
    verdicts = {member: history_verdict(digests, number) for number, member in enumerate(members)}
    for member, verdict in verdicts.items():
        if verdict is HistoryVerdict.RESTART:
            groups[member] = [initial, initial]
            case_counts["restart"] += 1
    training = [member for member, verdict in verdicts.items() if verdict is HistoryVerdict.TRAIN]
    assert training in ([], members)
    assert HistoryVerdict.WAIT in verdicts.values() or training or set(digests) == {MIXED_HISTORY}
    return training


def check_history(seed: int, case_counts: Counter[str]) -> None:
    rng = random.Random(seed)
    target = rng.randint(2, 6)
    full = rng.randint(target, 4 * target)
    checkpoint = initial = Shard(BatchSchedule(full))
    groups = {group: [initial, initial] for group in range(target)}
    for _ in range(40):
        members = sorted(rng.sample(range(target), rng.randint(max(1, target - 3), target)))
        if not form_quorum(groups, members, initial, case_counts):
            continue
        (shard,) = {shard for member in members for shard in groups[member]}  # No groups train with different weights.
        shard = shard.after(shard.schedule.with_elastic_step(len(shard.weights), len(members), target))
        size = len(shard.weights[-1])
        assert full / 2 <= size <= full
        assert size == full or len(members) < target

        for member in members if rng.random() < 0.6 else rng.sample(members, 1):  # Otherwise the commit is split.
            groups[member] = [shard, shard]
        if rng.random() < 0.2:
            checkpoint = shard
        if rng.random() < 0.2:
            groups[rng.randrange(target)] = [initial, initial]
        if rng.random() < 0.03:
            groups = {group: [checkpoint, checkpoint] for group in groups}

        positions = [position for step in shard.weights for position in step]
        assert positions == list(range(len(positions)))
        planned, replay = BatchSchedule.parse(str(shard.schedule.until(len(shard.weights))), full), initial
        for step in range(len(shard.weights)):
            replay = replay.after(replay.schedule.with_step(step, planned.size(step)))
        assert replay == shard


def test_elastic_batch_reads_each_sample_once_and_is_reproducible_after_random_failures() -> None:
    case_counts = Counter[str]()
    for seed in range(100):
        check_history(seed, case_counts)
    assert case_counts["restart"] > 25
    assert case_counts["mixed"] > 2


@pytest.mark.parametrize("share", [1, 2, 4, 7, 8, 16])
def test_elastic_batch_keeps_seven_eighths_of_throughput_with_seven_of_eight_groups(share: int) -> None:
    batch = Batch(micro_batches=8 * share, micro_batch_samples=8)
    assert batch.elastic_throughput(7, 8) == pytest.approx(0.875)


def test_elastic_batch_size_stays_between_half_and_full_batch_as_groups_leave() -> None:
    assert [elastic_size(8, groups, 8) for groups in range(9, 0, -1)] == [8, 8, 7, 6, 5, 4, 6, 4, 4]
    assert elastic_size(8, 5, 6) == 8, "five groups process the full batch as fast as six"


def test_batch_schedule_at_max_entries_returns_to_full_batch() -> None:
    schedule = BatchSchedule(8, tuple((step, 8 - step % 2) for step in range(MAX_ENTRIES - 3)))
    for step in range(MAX_ENTRIES, MAX_ENTRIES + 10):
        schedule = schedule.with_elastic_step(step, 7 - step % 2, 8)
    assert len(schedule.entries) == MAX_ENTRIES
    assert schedule.size(2 * MAX_ENTRIES) == 8
    assert BatchSchedule.parse(str(schedule.until(2 * MAX_ENTRIES)), 8) == schedule


def test_batch_schedule_until_drops_entries_after_given_step_and_returns_to_full_batch() -> None:
    schedule = BatchSchedule.parse("1:8,5:7,9:6", 8)
    assert [str(schedule.until(steps)) for steps in (4, 8, 9)] == ["1:8", "1:8,5:7,9:8", "1:8,5:7,9:6,10:8"]


@pytest.mark.parametrize(
    ("text", "message"),
    [("elastc", "not valid"), ("", "not valid"), ("0:4", "not valid"), ("1:0", "not valid"), ("1:8,", "not valid"),
     ("5:7,5:8", "must increase"), ("1:9", "a full batch has only 8")],
)  # fmt: skip
def test_batch_schedule_parse_rejects_invalid_text(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        BatchSchedule.parse(text, 8)
