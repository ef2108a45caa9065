"""Tests of the grace period that a group gets while any of its ranks is busy."""

import pytest

from launcher.monitor.state.late_groups import hung_members
from tests.support.events import add_commits, add_event, add_quorum_wait, training_state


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
