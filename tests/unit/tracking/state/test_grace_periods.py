"""Tests of the grace period that a group gets while any of its ranks is busy."""

import pytest

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.verdict import Health, judge
from launcher.tracking.state.late_groups import hung_members
from launcher.tracking.state.snapshot import Snapshot
from tests.support.events import add_commits, add_event, add_quorum, add_quorum_wait, array_task, training_state
from tests.support.guardian_decisions import guardian_actions


@pytest.mark.parametrize("rank", [0, 5])
def test_group_is_not_hung_until_its_last_rank_has_stopped_retrying_data(rank: int) -> None:
    state = training_state()
    add_event(state, 110.1, "busy", 1, rank=rank, what="data")
    add_event(state, 110.2, "busy", 1, rank=3, what="data")
    add_commits(state, 110.5, 20, 0, 1)
    add_event(state, 110.6, "gathered", 1, seconds=0.1)
    add_quorum_wait(state, 111.0, 0)
    add_event(state, 120.0, "busy", 1, rank=3, what="")
    assert not hung_members(state, 350.0)

    add_event(state, 350.0, "busy", 1, rank=rank, what="")
    assert not hung_members(state, 351.0)
    assert list(hung_members(state, 500.0)) == [1]


def test_commit_ends_a_heal_whose_end_no_rank_reports() -> None:
    state = training_state()
    add_event(state, 110.1, "busy", 1, rank=5, what="heal", seconds=900)
    add_commits(state, 110.5, 20, 0, 1)
    add_event(state, 110.6, "busy", 1, rank=0, what="")
    add_quorum_wait(state, 111.0, 0)
    assert list(hung_members(state, 350.0)) == [1]


@pytest.mark.parametrize(
    ("reasons", "is_restarted"),
    [(["validation"], True), (["validation", "data"], False), (["data"], False), (["checkpoint"], False)],
)
def test_group_that_drops_out_keeps_its_grace_unless_it_hangs_in_validation(
    reasons: list[str], is_restarted: bool
) -> None:
    state = training_state()
    for rank, reason in enumerate(reasons):
        add_event(state, 110.1, "busy", 1, rank=rank, what=reason)
    add_event(state, 150.0, "dropped_out", 1, rank=0, seconds=40.0)
    add_quorum(state, 151.0, 0, step=20)
    add_commits(state, 152.0, 20, 0)
    assert (("restart", 1) in guardian_actions(state, 300.0, array_task(1, "RUNNING"))) == is_restarted


def test_data_retries_between_syncs_count_as_a_hang_only_while_another_group_waits() -> None:
    state = training_state()
    add_event(state, 111.0, "progress", 1, rank=0, titan_step=21)
    add_event(state, 112.0, "busy", 1, rank=0, what="data")
    assert not hung_members(state, 350.0)
    add_quorum_wait(state, 113.0, 0)
    assert not hung_members(state, 170.0)
    assert list(hung_members(state, 200.0)) == [1]


def test_run_whose_groups_all_retry_their_data_is_reported_after_a_minute_but_not_restarted() -> None:
    state = training_state()
    for replica in (0, 1):
        add_event(state, 110.1, "busy", replica, rank=replica, what="data")
    assert not diagnose(Snapshot(state=state, now=160.0))

    snapshot = Snapshot(state=state, now=175.0)
    (finding,) = diagnose(snapshot)
    assert "cannot read a token file" in finding.message
    assert judge(snapshot, [finding]).health is not Health.HEALTHY
    assert not guardian_actions(state, 345.0, array_task(0, "RUNNING"), array_task(1, "RUNNING"))
