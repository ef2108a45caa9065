"""Decide when to query a run's cluster status, run the queries in the background, and keep the latest result."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace

from launcher.common.events.event_types import (
    ActionEvent,
    CancelEvent,
    ErrorEvent,
    Event,
    ExitEvent,
    LaunchEvent,
    LeavingEvent,
    MembershipEvent,
    MoveEvent,
    NodeEvent,
    QueuedEvent,
    ResizeEvent,
)
from launcher.slurm.slurm_records import Job
from launcher.tracking.logs.slurm_polling import IDLE_CACHE_SECONDS
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import ClusterStatus

#: Interval between checks of the lighthouse, the disk and Slurm's status. That status is normally cached for longer,
#: unless a node may be lost. Each query costs four requests, because squeue and sinfo also fetch the partitions.
POLL_INTERVAL_SECONDS = 5.0
#: The shorter poll interval that applies for a while after one of `FAST_POLL_EVENTS`. With Slurm's rate limit
#: (``rl_enable``), all of a user's programs share a burst of 30 requests and then two per second.
FAST_POLL_INTERVAL_SECONDS = 2.0
FAST_POLL_WINDOW_SECONDS = 60.0
FAST_POLL_EVENTS = {
    MembershipEvent,
    LaunchEvent,
    LeavingEvent,
    ErrorEvent,
    ExitEvent,
    QueuedEvent,
    NodeEvent,
    ActionEvent,
    ResizeEvent,
    MoveEvent,
    CancelEvent,
}
#: How long after a run's last event Slurm may still detect a lost node (``SlurmdTimeout``).
NODE_LOSS_WINDOW_SECONDS = 900.0
#: Poll interval for a local run, which does not use Slurm.
LOCAL_POLL_INTERVAL_SECONDS = 0.5
#: How long the lighthouse may be unresponsive before that is reported. The supervisor restarts a dead server sooner.
LIGHTHOUSE_TIMEOUT_SECONDS = 20.0


class StatusPoller:
    """Polls Slurm, the lighthouse and the disk in a worker thread, so that a slow response does not delay the logs."""

    def __init__(
        self,
        query_status: Callable[[float], ClusterStatus] | None = None,
        interval: float = POLL_INTERVAL_SECONDS,
        *,
        may_act: bool = False,
        list_checkpoint_steps: Callable[[], list[int] | None] = lambda: None,
    ) -> None:
        """Set up the poller without starting a query.

        Args:
            query_status: Returns the cluster status, given the maximum acceptable age of cached Slurm data in seconds.
                If None, Slurm is not queried.
            interval: Seconds between status queries. They can be more frequent after a launch, failure or action.
            may_act: Bypass the cache after such an event, because the caller may have to act on the status.
            list_checkpoint_steps: Replaces the query in the final poll of a finished run.
        """
        self.status = ClusterStatus()
        self.is_lighthouse_down = False
        self._query_status = query_status
        self._list_checkpoint_steps = list_checkpoint_steps
        self._interval = interval
        self._may_act = may_act
        self._executor = ThreadPoolExecutor(1)
        self._pending_query: Future[ClusterStatus] | None = None
        """The query whose result has not been processed yet."""
        self._tasks: dict[str, Job] = {}
        """The tasks of the latest successful query, by name."""
        self._queried_at = -math.inf
        self._activity_at = -math.inf
        """Time of the latest of `FAST_POLL_EVENTS`."""
        self._confirmed_at = -math.inf
        """Time of the latest uncached response, even if it was an error."""
        self._needs_fresh_status = True
        """Whether the next query must bypass the cache."""
        self._lighthouse_silent_since = math.inf

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)

    def note_event(self, event: Event) -> None:
        if type(event) in FAST_POLL_EVENTS:
            self._activity_at = max(self._activity_at, min(event.t, time.time()))

    def poll(
        self, state: RunState, *, wait: bool, silence_timeout: Callable[[], float], resumed_at: float
    ) -> ClusterStatus | None:
        """Start a query if one is due, and return any new result.

        Args:
            wait: Always start an uncached query, and block for its result.
            silence_timeout: Returns how many seconds without events are normal.
            resumed_at: When this process last resumed from a suspension. An earlier query does not count as fresh.
        """
        if self._query_status is None:
            return None
        if state.finished:
            # An earlier listing may lack the last checkpoint. Monitors follow a finished run with a final poll.
            steps = self._executor.submit(self._list_checkpoint_steps).result() if wait else None
            self.status = self.status._replace(checkpoint_steps=steps)
            return None
        now = time.time()
        has_activity = now - self._activity_at < FAST_POLL_WINDOW_SECONDS
        interval = min(FAST_POLL_INTERVAL_SECONDS, self._interval) if has_activity else self._interval
        is_due = self._needs_fresh_status or now >= self._queried_at + interval
        if wait or (is_due and self._pending_query is None):
            may_act = has_activity and self._may_act
            if wait or may_act or self._needs_fresh_status:
                max_age = 0.0
            elif has_activity or _may_have_lost_node(state, now, silence_timeout()):
                max_age = interval
            else:
                max_age = IDLE_CACHE_SECONDS
            self._pending_query = self._executor.submit(self._query_status, max_age)
            self._queried_at = now
            self._needs_fresh_status = False
        return self._collect_result(wait=wait, resumed_at=resumed_at)

    def _collect_result(self, *, wait: bool, resumed_at: float) -> ClusterStatus | None:
        if self._pending_query is None or not (wait or self._pending_query.done()):
            return None
        status = self._with_state_times(self._pending_query.result())
        self.status = status
        self._pending_query = None

        is_uncached = status.queried_at > self._queried_at - 0.001  # The query time is rounded to milliseconds.
        if is_uncached and (wait or resumed_at <= self._queried_at):
            self._confirmed_at = time.time()

        if status.lighthouse_error:
            self._lighthouse_silent_since = min(self._lighthouse_silent_since, self._queried_at)
        else:
            self._lighthouse_silent_since = math.inf
        self.is_lighthouse_down = self._queried_at - self._lighthouse_silent_since > LIGHTHOUSE_TIMEOUT_SECONDS
        return status

    def _with_state_times(self, status: ClusterStatus) -> ClusterStatus:
        """Add the times at which each task entered its state and was last suspended."""
        if status.problem:
            return status
        previous = self._tasks
        self._tasks = {}

        def with_time(job: Job) -> Job:
            before = previous.get(job.name) or replace(job, state_since=status.queried_at)
            was_suspended = "SUSPENDED" in (before.state, job.state)
            self._tasks[job.name] = replace(
                job,
                state_since=before.state_since if before.state == job.state else status.queried_at,
                suspended_until=status.queried_at if was_suspended else before.suspended_until,
                duplicates=tuple(map(with_time, job.duplicates)),
                ended=tuple(map(with_time, job.ended)),
            )
            return self._tasks[job.name]

        return status._replace(jobs=[with_time(job) for job in status.jobs])

    def confirm_or_request_refresh(self, t: float) -> bool:
        """Return True if the status was fresh at ``t``. Otherwise, the next query bypasses the cache."""
        self._needs_fresh_status = t - self._confirmed_at > FAST_POLL_INTERVAL_SECONDS
        return not self._needs_fresh_status


def _may_have_lost_node(state: RunState, now: float, silence_timeout: float) -> bool:
    has_lost_group = any(group.state is GroupState.LOST for group in state.groups.values())
    is_silent = silence_timeout < now - state.last_event < NODE_LOSS_WINDOW_SECONDS
    return has_lost_group or is_silent
