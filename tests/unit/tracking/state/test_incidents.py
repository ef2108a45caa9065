"""Tests of the incident that is reported when a late replica group drops out of the quorum."""

from __future__ import annotations

import pytest

from tests.support.events import add_commits, add_event, add_quorum, training_state


@pytest.mark.parametrize("event_is_delayed", [False, True])
def test_late_group_that_leaves_quorum_and_rejoins_is_reported_as_drop_out(event_is_delayed: bool) -> None:
    state = training_state()
    if event_is_delayed:
        add_quorum(state, 114.6, 0, step=20)
    notice = add_event(state, 114.5, "dropped_out", 1, rank=1, attempt=1, seconds=4.1)
    assert notice == "replica 1 dropped out: it kept the other groups waiting for 4 s"
    if not event_is_delayed:
        assert add_quorum(state, 114.6, 0, step=20).endswith("replica 1 DROPPED OUT")

    add_quorum(state, 120.0, 0, 1, step=25)
    assert add_commits(state, 121.0, 25, 0, 1).endswith("kept the other groups waiting for 4 s and dropped out)")
    assert [group.drop_outs for group in state.groups.values()] == [0, 1]


def test_hang_after_drop_out_records_hung_rank_as_culprit_of_same_incident() -> None:
    state = training_state()
    add_event(state, 114.5, "dropped_out", 1, rank=0, attempt=1, seconds=4.1)
    add_quorum(state, 114.6, 0, step=20)
    add_event(state, 153.0, "hang", 1, attempt=1, rank=3, line="loader.py:40", text="rank 3 hangs at loader.py:40")

    (incident,) = state.incidents
    assert incident.culprit is not None
    assert (incident.culprit.rank, incident.culprit.line) == (3, "loader.py:40")
    assert incident.why.endswith("rank 3 hangs at loader.py:40")
