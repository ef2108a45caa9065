"""The time for which Slurm suspends a task does not count as a hang."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from launcher.guardian.guardian_rules import required_actions
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from launcher.tracking.status_poller import StatusPoller
from tests.support.events import add_commits, add_event, add_quorum_wait, array_task, slurm_nodes, training_state
from tests.support.guardian_decisions import slurm_time, state_with_silent_group

Poll = Callable[..., set[str]]


@pytest.fixture(params=[2, 3], ids=["full cluster", "free node"])
def poll(request: pytest.FixtureRequest) -> Iterator[Poll]:
    """Provide a function that passes the tasks' states through a real poller, and returns the guardian's actions."""
    statuses = []
    poller = StatusPoller(lambda max_age: statuses[-1])

    def poll(state: RunState, now: float, *suspended: int) -> set[str]:
        states = ["SUSPENDED" if replica in suspended else "RUNNING" for replica in (0, 1)]
        jobs = [replace(array_task(n, each, start=slurm_time(85)), node=f"w{n}") for n, each in enumerate(states)]
        statuses.append(ClusterStatus(now, jobs, slurm_nodes(request.param)))
        status = poller.poll(state, wait=True, silence_timeout=lambda: 60.0, resumed_at=0.0)
        return {action.kind for action in required_actions(Snapshot(state=state, now=now, slurm=status))}

    yield poll
    poller.close()


@pytest.mark.parametrize("seconds", [30, 7200])
def test_lost_group_gets_its_full_timeout_after_each_suspension(poll: Poll, seconds: float) -> None:
    state = state_with_silent_group()
    add_commits(state, 113.0, 20, 0)
    now = 114.0
    for _ in range(2):
        assert not poll(state, now, 1)
        assert not poll(state, now + seconds)
        now += seconds + 15
        assert not poll(state, now)
    assert "restart" in poll(state, now + 100)


@pytest.mark.parametrize("seconds", [30, 7200])
def test_member_is_not_hung_if_all_groups_are_suspended_while_a_quorum_forms(poll: Poll, seconds: float) -> None:
    state = add_quorum_wait(training_state(), 111.0, 0)
    assert not poll(state, 112.0, 0, 1)
    assert not poll(state, 112.0 + seconds, 0, 1)
    assert not poll(state, 115.0 + seconds)
    assert poll(state, 215.0 + seconds) == {"restart"}


def test_suspension_does_not_count_toward_the_startup_timeout(poll: Poll) -> None:
    state = state_with_silent_group()
    add_event(state, 113.0, "launch", 1, attempt=2, host="w1")
    assert not poll(state, 114.0, 1)
    assert not poll(state, 2000.0)
    assert poll(state, 2901.0) == {"restart"}
