"""How long others wait for a replica group before it counts as hung."""

from __future__ import annotations

from typing import Any

import pytest

from launcher.lighthouse.log_parser import QuorumWait
from launcher.monitor.state.group_state import GroupState
from launcher.monitor.state.late_groups import (
    FIRST_STEP_TIMEOUT_SECONDS,
    PROGRESS_TIMEOUT_SECONDS,
    overdue_groups,
    update_stalled_groups,
)
from launcher.monitor.state.run_state import RunState
from tests.support.events import add_commits, add_event, add_quorum, training_state, with_manifest


def stalled(state: RunState, now: float, *asked: int) -> list[int]:
    """Groups that are taken to hang at ``now``, if these have asked for the next quorum at t=110."""
    state.waiting = QuorumWait(since=110.0, requested=list(asked))
    update_stalled_groups(state, now)
    return [replica for replica, group in state.groups.items() if group.state is GroupState.STALLED]


def test_a_group_that_others_wait_for_too_long_hangs() -> None:
    state = training_state()
    assert stalled(state, 110.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled(state, 110.0 + PROGRESS_TIMEOUT_SECONDS + 1, 0) == [1]
    assert state.groups[1].since == 110.0 + PROGRESS_TIMEOUT_SECONDS


def test_a_group_that_joins_after_all_does_not_hang() -> None:
    state = training_state()
    assert stalled(state, 119.0, 0) == [1]
    assert stalled(state, 119.5, 0, 1) == []


def test_a_group_that_commits_does_not_hang() -> None:
    """The lighthouse may be gone."""
    state = training_state()
    add_commits(state, 119.0, 20, 1)
    assert stalled(state, 119.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []


def test_long_steps_need_more_patience() -> None:
    assert stalled(training_state(step_seconds=5.0), 130.0, 0) == [], "five usual steps are 25 s"


def test_the_first_step_in_a_new_quorum_may_take_long() -> None:
    state = training_state()
    add_quorum(state, 110.5, 0, "1b", step=20)
    assert stalled(state, 110.0 + FIRST_STEP_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled(state, 110.5 + FIRST_STEP_TIMEOUT_SECONDS, 0) == [1]


def test_the_last_group_may_need_long_for_a_whole_step_of_a_large_model() -> None:
    """Only this group has the state of the run."""
    state = RunState(2, 1000)
    add_quorum(state, 100.0, 0, 1)
    for step in range(3):
        add_commits(state, 340.0 + 240 * step, step, 0, 1)
    add_quorum(state, 900.0, 0, step=3)
    state.waiting = QuorumWait(since=960.0, requested=[1])
    assert overdue_groups(state, 900.0 + 2 * 240) == {}
    assert [*overdue_groups(state, 960.0 + 2 * 5 * 240)] == [0]


def test_a_group_is_waited_for_until_it_is_known_how_long_a_step_takes() -> None:
    state = RunState(3, 1000)
    add_quorum(state, 100.0, 0, 1)
    add_commits(state, 340.0, 0, 0, 1)
    state.waiting = QuorumWait(since=345.0, requested=[2])
    assert overdue_groups(state, 340.0 + 240) == {}


def test_a_heal_is_waited_for_as_long_as_it_was_said_to_take() -> None:
    state = training_state()
    add_event(state, 111.0, "busy", 1, what="heal", seconds=3000.0)
    assert stalled(state, 3111.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled(state, 3111.0 + PROGRESS_TIMEOUT_SECONDS + 1, 0) == [1]


def test_groups_in_a_sum_with_one_that_died_are_waited_for_until_the_sum_fails() -> None:
    state = training_state(3)
    assert stalled(state, 110.0 + PROGRESS_TIMEOUT_SECONDS + state.manifest.collective_seconds - 1, 1) == []
    assert stalled(state, 110.0 + PROGRESS_TIMEOUT_SECONDS + state.manifest.collective_seconds + 1, 1) == [0, 2]


@pytest.mark.parametrize(
    ("end", "fields"),
    [("busy", {"what": ""}), ("gathered", {"seconds": 30.0}), ("commit", {"step": 20, "committed": False})],
)
def test_after_a_heal_or_a_validation_a_hang_is_noticed_as_usual(end: str, fields: Any) -> None:
    state = training_state()
    add_event(state, 110.0, "busy", 1, what="validation")
    assert stalled(state, 1000.0, 0) == []
    add_event(state, 1000.0, end, 1, rank=0, **fields)
    assert stalled(state, 1000.0 + PROGRESS_TIMEOUT_SECONDS - 1, 0) == []
    assert stalled(state, 1000.0 + PROGRESS_TIMEOUT_SECONDS + 1, 0) == [1]


def test_a_semi_sync_group_that_goes_on_with_its_own_steps_is_waited_for() -> None:
    state = with_manifest(training_state(), sync_every=100)
    for step in range(100):
        add_event(state, 111.0 + step, "progress", 1, titan_step=step)
    assert stalled(state, 210.0 + 67, 0) == []
    assert stalled(state, 210.0 + 69, 0) == [1], "a minute after its last word, and the usual patience"
