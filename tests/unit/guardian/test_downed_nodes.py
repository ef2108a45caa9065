"""A requeued task does not restart on a node that may still be terminating it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from launcher.guardian.downed_nodes import TEARDOWN_SECONDS
from launcher.guardian.guardian_rules import required_actions
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from launcher.slurm.slurm_records import Node
from tests.support.events import REQUEUED_TASK, add_event, slurm_nodes
from tests.support.guardian_decisions import state_with_silent_group

REQUEUED_AT = 150.0
LATER = REQUEUED_AT + TEARDOWN_SECONDS + 1


def state_after_node_failure() -> RunState:
    state = state_with_silent_group()
    add_event(state, 112.5, "slurm_cancelled", 1, due="NODE FAILURE")
    return state


def exclusions(state: RunState, now: float, nodes: dict[str, Node], reason: str = "BeginTime") -> list[list[str]]:
    """Return the excluded nodes of each action that lets the task of group 1 start."""
    task = replace(REQUEUED_TASK, state_since=REQUEUED_AT, reason=reason)
    actions = required_actions(Snapshot(state=state, now=now, slurm=ClusterStatus(now, [task], nodes)))
    return [[*action.exclude] for action in actions if action.kind == "start_now"]


@pytest.mark.parametrize(
    "nodes", [slurm_nodes(3, w1="down"), slurm_nodes(3), {}], ids=["still down", "resumed", "private nodes"]
)
def test_guardian_excludes_downed_node_from_requeued_task_until_old_attempt_is_cleaned_up(
    nodes: dict[str, Node],
) -> None:
    state = state_after_node_failure()
    assert exclusions(state, REQUEUED_AT + 1, nodes) == [["w1"]]
    add_event(state, REQUEUED_AT + 1, "action", 1, attempt=1, action="start_now", why="", exclude=["w1"])
    assert exclusions(state, REQUEUED_AT + 30, nodes, "Resources") == []
    assert exclusions(state, LATER, nodes, "Resources") == [[]]


def test_guardian_excludes_downed_node_from_requeued_task_before_failure_cause_is_known() -> None:
    assert exclusions(state_with_silent_group(), REQUEUED_AT + 1, slurm_nodes(3, w1="down")) == [["w1"]]


@pytest.mark.parametrize("node_state", ["down", "idle"])
def test_guardian_delays_requeued_task_until_downed_node_is_cleaned_up_if_no_other_node_is_free(
    node_state: str,
) -> None:
    nodes = slurm_nodes(2, w1=node_state)
    assert exclusions(state_after_node_failure(), REQUEUED_AT + 1, nodes) == []
    assert exclusions(state_after_node_failure(), LATER, nodes) == [[]]
