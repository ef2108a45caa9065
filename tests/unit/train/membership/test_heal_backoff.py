"""The invariants of the backoff after failed heals, on random histories."""

from __future__ import annotations

import random
from dataclasses import asdict

import pytest

from launcher.common.events import Event
from launcher.train.membership.heal_backoff import (
    FREE_STALL_SECONDS,
    MAX_STALL_FRACTION,
    HealStreak,
    streak_from_events,
)


def healing(t: float, attempt: int, streak: HealStreak, *, ended: bool = False) -> Event:
    return Event(t=t, kind="healing", replica=1, fields={"attempt": attempt, "ended": ended, **asdict(streak)})


def exit_event(t: float, attempt: int) -> Event:
    return Event(t=t, kind="exit", replica=1, fields={"attempt": attempt})


@pytest.mark.parametrize("seed", range(50))
def test_heal_backoff_bounds_the_share_of_time_spent_in_failed_heals(seed: int) -> None:
    """Heals fail or hang after random times, and the group restarts or waits in the queue at random."""
    rng = random.Random(seed)
    now, attempt, streak = 1e9, 1, HealStreak()
    events: list[Event] = []
    heals: list[tuple[float, float]] = []  # The start and duration of each failed heal.
    for _ in range(30):
        wait = streak.backoff_seconds(now)
        now += wait
        stalled = sum(seconds for _, seconds in heals)
        if len(heals) < 2 or stalled <= FREE_STALL_SECONDS:
            assert wait == 0
        else:
            # The bound holds from every earlier heal on, so that a long wait in the queue cannot be saved up.
            shares = [sum(seconds for _, seconds in heals[n:]) / (now - start) for n, (start, _) in enumerate(heals)]
            assert max(shares) <= MAX_STALL_FRACTION + 1e-6
            assert not wait or max(shares) == pytest.approx(MAX_STALL_FRACTION), "the wait is no longer than necessary"

        seconds = rng.choice([1, 30, 900]) * rng.uniform(0.5, 1)
        heals.append((now, seconds))
        streak = streak.after_start(now)
        events.append(healing(now, attempt, streak))
        now += seconds
        hangs = rng.random() < 0.3
        if not hangs:
            streak = streak.after_stall(seconds)
            events.append(healing(now, attempt, streak, ended=True))
            now += rng.uniform(0, 5)
        if hangs or rng.random() < 0.5:
            events.append(exit_event(now, attempt))
            now, attempt, streak = now + rng.choice([1, 60, 86_400]), attempt + 1, streak_from_events(events)


def test_heal_backoff_is_bounded_if_the_previous_nodes_clock_was_ahead() -> None:
    streak = HealStreak().after_start(1e9).after_stall(50).after_start(1e9 + 50).after_stall(50)
    assert streak.backoff_seconds(1e9 + 100) == pytest.approx(400)
    assert streak.backoff_seconds(1e9 - 86_400) == pytest.approx(400)


def test_successful_heal_resets_the_streak_of_failed_heals() -> None:
    events = [healing(0, 1, HealStreak(3, 500, 2500)), healing(9, 1, HealStreak(), ended=True), exit_event(99, 1)]
    assert streak_from_events(events) == HealStreak()


def test_failed_heal_streak_ignores_the_exit_of_a_later_attempt() -> None:
    streak = HealStreak(2, 100, 500)
    assert streak_from_events([healing(100, 1, streak), exit_event(9000, 2)]) == streak
