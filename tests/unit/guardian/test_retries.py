"""The guardian's retry table combines its failed actions with the recorded ones."""

from launcher.guardian.retries import RetryTable
from tests.support.events import add_event, training_state


def test_failed_action_counts_until_later_success_or_next_attempt() -> None:
    state, retries = training_state(), RetryTable()
    retries.record_failure(state.groups[1], "requeue", 120.0)
    retries.record_failure(state.groups[1], "restart", 121.0)
    add_event(state, 130.0, "action", 1, attempt=1, action="restart", why="", exclude=[])
    assert retries.tried_at(state.groups[1]) == {"requeue": 120.0, "restart": 130.0}
    assert retries.tried_at(state.groups[0]) == {}

    add_event(state, 140.0, "launch", 1, attempt=2, host="w1")
    assert retries.tried_at(state.groups[1]) == {}
