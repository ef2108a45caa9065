"""A group that is requeued repeatedly without progress waits for Slurm's requeue delay."""

import pytest

from launcher.guardian.guardian_rules import MAX_QUICK_REQUEUES, required_actions
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import REQUEUED_TASK, add_event, slurm_nodes, state_after_crash


@pytest.mark.parametrize(("requeues", "is_skipped"), [(MAX_QUICK_REQUEUES, True), (MAX_QUICK_REQUEUES + 1, False)])
def test_requeues_by_the_launcher_count_toward_keeping_the_delay(requeues, is_skipped):
    state = state_after_crash(next="requeued")
    for attempt in range(2, requeues + 1):
        add_event(state, 120.0 + attempt, "launch", 1, attempt=attempt, host="w1", nodes=["w1"])
        add_event(state, 120.5 + attempt, "exit", 1, attempt=attempt, code=1, reason="OSError", next="requeued")

    slurm = ClusterStatus(queried_at=140.0, jobs=[REQUEUED_TASK], nodes=slurm_nodes(3))
    actions = required_actions(Snapshot(state=state, now=140.0, slurm=slurm))

    assert any(action.kind == "start_now" and not action.keeps_delay for action in actions) is is_skipped
