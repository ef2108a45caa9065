"""Pace the polling loop of a monitor or guardian, and decide when the loop ends."""

from __future__ import annotations

import time

from launcher.run.directory import RunDir
from launcher.tracking.watcher import Watcher

#: Polling interval for a run that has started.
POLL_INTERVAL_SECONDS = 0.3
#: Replaces `POLL_INTERVAL_SECONDS` in a large run. Each poll opens one file per node.
LARGE_RUN_POLL_INTERVAL_SECONDS = 1.5
#: A Slurm run counts as ended once it has had no active task for this many seconds.
NO_TASKS_TIMEOUT_SECONDS = 5.0


class PollSchedule:
    """Tracks when a started run was last polled, and when it last had an active task."""

    def __init__(self, run: RunDir, watcher: Watcher, *, requeue_timeout: float = 0.0) -> None:
        """Start the schedule. ``requeue_timeout`` can extend `NO_TASKS_TIMEOUT_SECONDS`."""
        self._run = run
        self._watcher = watcher
        self._requeue_timeout = requeue_timeout
        self._polled_at = self._alive_at = time.monotonic()

    def is_run_over(self) -> bool:
        """Return True if the run has finished or has long lacked tasks."""
        state = self._watcher.state
        is_cancelled = state.cancelled or self._watcher.snapshot().was_cancelled_in_slurm
        timeout = max(NO_TASKS_TIMEOUT_SECONDS, 0.0 if is_cancelled else self._requeue_timeout)
        if self._run.is_local:  # Without Slurm, nothing can restart the run.
            timeout = 0.0
        # Use the time of the last poll, so that a monitor that was suspended (SIGSTOP) polls before it exits.
        return state.finished or self._polled_at - self._alive_at > timeout

    def record_poll(self) -> None:
        """Record the end of a poll, and whether the run may still be active."""
        self._polled_at = time.monotonic()
        tasks = self._watcher.live_tasks
        may_be_active = tasks is None and not self._watcher.state.cancelled
        if tasks or may_be_active:
            self._alive_at = self._polled_at

    def sleep(self) -> None:
        """Sleep until the next poll, and longer after slow output to limit the CPU use."""
        time.sleep(max(poll_interval(self._watcher), time.monotonic() - self._polled_at))


def poll_interval(watcher: Watcher) -> float:
    return LARGE_RUN_POLL_INTERVAL_SECONDS if watcher.is_large_run else POLL_INTERVAL_SECONDS
