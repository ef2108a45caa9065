"""Tests of when and in which thread the cluster's status is polled."""

import threading

from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import ClusterStatus
from launcher.tracking.status_poller import (
    FAST_POLL_INTERVAL_SECONDS,
    FAST_POLL_WINDOW_SECONDS,
    POLL_INTERVAL_SECONDS,
    StatusPoller,
)


def test_slurm_polling_intervals_stay_within_slurm_rate_limit() -> None:
    """With ``rl_enable``, a user may send a burst of 30 requests and then two per second.

    squeue and sinfo each send two requests.
    """
    burst_limit, refill_per_second, requests_per_poll = 30, 2, 4
    requests_after_loss = FAST_POLL_WINDOW_SECONDS / FAST_POLL_INTERVAL_SECONDS * requests_per_poll
    assert requests_after_loss <= burst_limit + FAST_POLL_WINDOW_SECONDS * refill_per_second
    assert 2 * requests_per_poll / POLL_INTERVAL_SECONDS < refill_per_second, (
        "the limit must also leave room for a user's monitor"
    )


def test_checkpoints_of_a_finished_run_are_listed_only_by_a_final_poll_and_in_the_worker_thread() -> None:
    threads = []

    def list_steps() -> list[int]:
        threads.append(threading.current_thread())
        return [10]

    state = RunState(target_group_count=1)
    state.groups[0].state = GroupState.DONE
    poller = StatusPoller(lambda max_age: ClusterStatus(), list_checkpoint_steps=list_steps)
    for wait, steps in (False, None), (True, [10]):
        poller.poll(state, wait=wait, silence_timeout=lambda: 30.0, resumed_at=0.0)
        assert poller.status.checkpoint_steps == steps
    poller.close()
    (thread,) = threads
    assert thread is not threading.current_thread()
