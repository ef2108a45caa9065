"""The timers for a late replica group expire in one order, whatever the step time and the settings."""

from __future__ import annotations

import itertools

import pytest

from launcher.common.protocol.deadline import MAX_DOUBLINGS, Deadline, DeadlineTracker


@pytest.mark.parametrize("step_seconds", [0.1, 0.5, 4, 6.7, 10, 60, 180, 600])
def test_drop_out_comes_before_all_reduce_timeout_and_that_before_restart(step_seconds: float) -> None:
    for timeout, failures in itertools.product([2, 10, 30, 290], range(MAX_DOUBLINGS + 2)):
        deadline = Deadline(timeout, step_seconds, failures)
        assert deadline.stuck_drop_out(0) <= deadline.stuck_drop_out(1e6) == deadline.drop_out
        # The all-reduce's timer may start a step before the groups begin to wait.
        assert deadline.drop_out < deadline.all_reduce - step_seconds
        assert timeout < deadline.all_reduce < deadline.restart


def test_deadline_doubles_only_while_the_same_members_fail_the_same_step() -> None:
    tracker = DeadlineTracker(30.0)
    assert [tracker.record_try(members, 5) for members in ("ab", "ab", "a", "ab")] == [0, 1, 0, 2]
    tracker.on_quorum(2)
    assert tracker.current.seconds == 120
    tracker.on_step_committed()
    assert tracker.current.failures == 0
    assert [tracker.record_try("ab", step) for step in (6, 9)] == [1, 0]


def test_deadline_follows_the_latest_step_until_the_next_quorum() -> None:
    now = [0.0]
    tracker = DeadlineTracker(30.0, lambda: now[0])
    for seconds in (4, 4, 4, 100):
        now[0] += seconds
        tracker.on_step_committed()
    assert tracker.current.step_seconds == 100
    tracker.on_quorum(0)
    tracker.expect(8.0)
    assert tracker.current == Deadline(30.0, 8.0)
