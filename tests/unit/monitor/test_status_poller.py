"""Tests of the intervals at which Slurm is polled."""

from launcher.monitor.status_poller import FAST_POLL_INTERVAL_SECONDS, FAST_POLL_WINDOW_SECONDS, POLL_INTERVAL_SECONDS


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
