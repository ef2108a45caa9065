"""The invariants of the elastic batch hold on random histories of losses, heals, split commits and rollbacks."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass

import pytest

from launcher.data.batch_advice import Batch
from launcher.data.batch_schedule import MAX_ENTRIES, BatchSchedule, elastic_size


@dataclass(frozen=True)
class Shard:
    """One rank's training state. The micro-batches of each step stand for the weights."""

    schedule: BatchSchedule
    weights: tuple[range, ...] = ()

    def after(self, schedule: BatchSchedule) -> Shard:
        step = len(self.weights)
        first = step * schedule.full - schedule.shortfall(step)
        return Shard(schedule, (*self.weights, range(first, first + schedule.size(step))))


def heal(groups: dict[int, Shard], members: list[int], case_counts: Counter[str]) -> Shard:
    """Give all members one state of the highest step, and return it."""
    step = max(len(groups[member].weights) for member in members)
    latest = [groups[member] for member in members if len(groups[member].weights) == step]
    case_counts["split"] += len(set(latest)) > 1
    groups |= dict.fromkeys(members, latest[0])
    return latest[0]


def check_history(seed: int, case_counts: Counter[str]) -> None:
    rng = random.Random(seed)
    target = rng.randint(2, 6)
    full = rng.randint(target, 4 * target)
    checkpoint = initial = Shard(BatchSchedule(full))
    groups = dict.fromkeys(range(target), initial)
    for _ in range(40):
        members = sorted(rng.sample(range(target), rng.randint(max(1, target - 3), target)))
        shard = heal(groups, members, case_counts)
        shard = shard.after(shard.schedule.with_elastic_step(len(shard.weights), len(members), target))
        size = len(shard.weights[-1])
        assert full / 2 < size <= full
        assert size == full or len(members) < target

        for member in members if rng.random() < 0.6 else rng.sample(members, 1):  # Otherwise the commit is split.
            groups[member] = shard
        if rng.random() < 0.2:
            checkpoint = shard
        if rng.random() < 0.2:
            groups[rng.randrange(target)] = initial
        if rng.random() < 0.03:
            groups = dict.fromkeys(groups, checkpoint)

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
    assert case_counts["split"] > 25


@pytest.mark.parametrize(
    ("other", "end", "expected"),
    [("1:8,6:4,9:8", 30, None), ("1:8,6:4", 8, None), ("1:8,6:4", 9, 8), ("1:8", 30, 5), ("7:4,9:8", 30, None)],
)
def test_first_difference_of_schedules_covers_only_steps_that_both_know(other: str, end: int, expected: int) -> None:
    assert BatchSchedule.parse("1:8,6:4,9:8", 8).first_difference(BatchSchedule.parse(other, 8), end) == expected


@pytest.mark.parametrize("share", [1, 2, 4, 7, 8, 16])
def test_elastic_batch_keeps_seven_eighths_of_throughput_with_seven_of_eight_groups(share: int) -> None:
    batch = Batch(micro_batches=8 * share, micro_batch_samples=8)
    assert batch.elastic_throughput(7, 8) == pytest.approx(0.875)


def test_elastic_batch_size_stays_between_half_and_full_batch_as_groups_leave() -> None:
    assert [elastic_size(8, groups, 8) for groups in range(9, 0, -1)] == [8, 8, 7, 6, 5, 8, 6, 8, 8]
    assert elastic_size(8, 6, 6) == 8, "an undisturbed run keeps an uneven batch"


@pytest.mark.parametrize(("initial", "full"), [(2, 8), (6, 8), (8, 56), (8, 64), (16, 128), (64, 64)])
def test_elastic_batch_is_the_largest_that_leaves_no_remaining_group_idle(initial: int, full: int) -> None:
    batch = Batch(micro_batches=full, micro_batch_samples=8)
    for groups in range(1, initial):
        even = [size for size in range(groups, full + 1, groups) if not batch.resized(size).idle_fraction(groups)]
        assert elastic_size(full, groups, initial) == max(even)


@pytest.mark.parametrize(("initial", "full"), [(1, 8), (2, 4), (2, 8), (4, 64)])
def test_grown_run_leaves_no_group_idle_with_any_number_of_groups(initial: int, full: int) -> None:
    batch = Batch(micro_batches=full, micro_batch_samples=8)
    for groups in range(1, full + 1):
        assert batch.elastic(groups, initial).speed(groups) == groups


def test_batch_stays_elastic_and_keeps_its_position_beyond_the_capacity() -> None:
    schedule = restored = BatchSchedule(32)
    missing = 0
    for number in range(2 * MAX_ENTRIES + 10):
        step, groups = 20 * number, (32, 31, 29)[number % 3]
        if number % 100 == 50:  # The first try of this step has other groups.
            schedule = schedule.with_elastic_step(step, 20, 32)
        schedule = schedule.with_elastic_step(step, groups, 32)
        assert schedule.size(step) == groups
        assert len(schedule.entries) <= MAX_ENTRIES
        assert bool(schedule.dropped_shortfall) == (number >= MAX_ENTRIES)
        if number % 100 == 0:
            assert schedule.shortfall(step) == missing
            assert BatchSchedule.from_state(32, schedule.entries, step, missing) == schedule
            restored = schedule.with_dropped_entries(restored)
            assert (len(restored.entries), restored.shortfall(step)) == (number + 1, missing)
        missing += 20 * (32 - groups)
    assert schedule.with_dropped_entries(restored.until(100)) == schedule, "the entries in between are unknown"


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
