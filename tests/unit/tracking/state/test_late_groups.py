"""Tests of how long other groups wait for a replica group before it counts as hung."""

from __future__ import annotations

from typing import Any

import pytest

from launcher.common.events.event_types import QuorumWait
from launcher.common.protocol.deadline import PROGRESS_TIMEOUT_SECONDS
from launcher.common.protocol.hang_timeouts import HANG_TIMEOUT_SECONDS
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.late_groups import hung_members, timeout_outside_quorum, update_stalled_groups
from launcher.tracking.state.run_state import RunState
from tests.support.events import add_commits, add_event, add_quorum, training_state, with_manifest


def stalled_groups(state: RunState, now: float, *requested: int) -> list[int]:
    """Return the groups that count as hung at ``now``, if the ``requested`` groups requested a quorum at t=110."""
    state.quorum.waiting = QuorumWait(since=110.0, requested=list(requested))
    update_stalled_groups(state, now)
    return [replica for replica, group in state.groups.items() if group.state is GroupState.STALLED]


def test_group_is_marked_stalled_once_others_have_waited_longer_than_progress_timeout() -> None:
    state = training_state()
    assert stalled_groups(state, 110.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled_groups(state, 110.0 + PROGRESS_TIMEOUT_SECONDS + 1, 0) == [1]
    assert state.groups[1].since == 110.0 + PROGRESS_TIMEOUT_SECONDS


def test_stalled_state_clears_when_group_requests_quorum() -> None:
    state = training_state()
    assert stalled_groups(state, 119.0, 0) == [1]
    assert stalled_groups(state, 119.5, 0, 1) == []


def test_commit_restarts_stall_timeout_of_group_even_without_quorum_request() -> None:
    """The group's quorum request may be missing because the lighthouse is down."""
    state = training_state()
    add_commits(state, 119.0, 20, 1)
    assert stalled_groups(state, 119.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []


def test_group_stall_timeout_grows_with_step_time() -> None:
    assert stalled_groups(training_state(step_seconds=5.0), 130.0, 0) == [], (
        "the timeout is five typical steps, or 25 s"
    )


def test_stall_detection_uses_first_step_timeout_after_quorum_change() -> None:
    state = training_state()
    add_quorum(state, 110.5, 0, "1b", step=20)
    assert stalled_groups(state, 110.0 + HANG_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled_groups(state, 110.5 + HANG_TIMEOUT_SECONDS, 0) == [1]


def test_stall_timeout_of_last_remaining_group_allows_for_computing_whole_batch_alone() -> None:
    """Only this group holds the run's current state."""
    state = RunState(2, 1000)
    add_quorum(state, 100.0, 0, 1)
    for step in range(3):
        add_commits(state, 340.0 + 240 * step, step, 0, 1)
    add_quorum(state, 900.0, 0, step=3)
    state.quorum.waiting = QuorumWait(since=960.0, requested=[1])
    assert hung_members(state, 900.0 + 2 * 240) == {}
    assert [*hung_members(state, 960.0 + 2 * 5 * 240)] == [0]


def test_group_gets_longer_stall_timeout_while_step_time_is_unknown() -> None:
    state = RunState(3, 1000)
    add_quorum(state, 100.0, 0, 1)
    add_commits(state, 340.0, 0, 0, 1)
    state.quorum.waiting = QuorumWait(since=345.0, requested=[2])
    assert hung_members(state, 340.0 + 240) == {}

    deadline = 345.0 + PROGRESS_TIMEOUT_SECONDS + state.manifest.collective_seconds + HANG_TIMEOUT_SECONDS
    assert hung_members(state, deadline - 1) == {}
    assert hung_members(state, deadline) == {0: deadline, 1: deadline}


def test_healing_group_is_stalled_only_after_announced_duration_plus_progress_timeout() -> None:
    state = training_state()
    add_event(state, 111.0, "busy", 1, what="heal", seconds=3000.0)
    assert stalled_groups(state, 3111.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled_groups(state, 3111.0 + PROGRESS_TIMEOUT_SECONDS + 1, 0) == [1]


def test_stall_timeout_is_extended_by_collective_timeout_if_several_groups_are_late() -> None:
    state = training_state(3)
    assert stalled_groups(state, 110.0 + PROGRESS_TIMEOUT_SECONDS + state.manifest.collective_seconds - 1, 1) == []
    assert stalled_groups(state, 110.0 + PROGRESS_TIMEOUT_SECONDS + state.manifest.collective_seconds + 1, 1) == [0, 2]


@pytest.mark.parametrize(
    ("end_event", "fields"),
    [("busy", {"what": ""}), ("gathered", {"seconds": 30.0}), ("commit", {"step": 20, "committed": False})],
)
def test_group_in_validation_is_marked_stalled_only_one_progress_timeout_after_validation_ends(
    end_event: str, fields: Any
) -> None:
    state = training_state()
    add_event(state, 110.0, "busy", 1, what="validation")
    assert stalled_groups(state, 1000.0, 0) == []
    add_event(state, 1000.0, end_event, 1, rank=0, **fields)
    assert stalled_groups(state, 1000.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled_groups(state, 1000.0 + PROGRESS_TIMEOUT_SECONDS + 1, 0) == [1]


def test_semi_sync_group_is_marked_stalled_only_after_it_stops_reporting_local_steps() -> None:
    state = with_manifest(training_state(), sync_every=100)
    for step in range(100):
        add_event(state, 111.0 + step, "progress", 1, titan_step=step)
    assert stalled_groups(state, 210.0 + 67, 0) == []
    assert stalled_groups(state, 210.0 + 69, 0) == [1], (
        "the timeout is one minute after the last progress event, plus the progress timeout"
    )


@pytest.mark.parametrize("has_healed", [False, True])
def test_late_group_gets_the_hang_timeout_if_a_heal_gave_it_the_only_latest_weights(has_healed: bool) -> None:
    state = training_state(size=3)
    if has_healed:
        add_event(state, 110.0, "heal", 1, rank=0, step=25, source=2)
    add_quorum(state, 112.0, 0, step=20)
    add_commits(state, 113.0, 20, 0)
    assert (timeout_outside_quorum(state, state.groups[1]) >= HANG_TIMEOUT_SECONDS) is has_healed
