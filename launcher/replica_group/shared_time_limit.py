"""Keep the replica groups of each wave restarting together at the time limit.

Slurm counts a time limit from the start of each task. Every failure would therefore give its group a separate time of
day for its restart, and with the fixed batch, one missing group can slow the run as much as a missing wave. Instead, a
group leaves at the earliest time limit in its wave. That costs it one early restart after a failure.

A group leaves early only while the other wave trains, because the run would otherwise stop.

The two waves stay independent, so that a slow restart of one does not keep running into the departure of the other.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass

from launcher.common.events.launcher_log import read_recent_events
from launcher.common.protocol.leave_order import wave_of
from launcher.common.timestamps import time_in
from launcher.node.task_context import TaskContext
from launcher.replica_group.attempt_progress import is_training


@dataclass(frozen=True, slots=True, kw_only=True)
class Allocation:
    """A running task with a time limit. Its times are Unix times."""

    replica: int
    queued_at: float
    """The time of the task's submission, or of its latest requeue."""
    starts_at: float
    ends_at: float

    @property
    def seconds(self) -> float:
        return self.ends_at - self.starts_at

    @property
    def queued_seconds(self) -> float:
        return self.starts_at - self.queued_at


def choose_shared_limit(own: Allocation, others: Iterable[Allocation], notice: float, now: float) -> float | None:
    """Return the earlier time limit of another group at which ``own`` leaves, or None.

    A task that was queued for longer than the notice, which is time for two restarts, is likely to lose more in the
    queue than a shared restart saves. It keeps its nodes until its own limit, and no other task follows it.
    """
    if own.queued_seconds > notice:
        return None

    limits = []
    for other in others:
        is_in_wave = wave_of(other.replica) == wave_of(own.replica)
        was_queued_briefly = other.queued_seconds <= notice
        # The lengths differ after a preemption, for another partition's limit, or if only one task was extended.
        has_same_length = abs(other.seconds - own.seconds) <= notice
        leaves_time_to_train = other.ends_at > own.starts_at + 2 * notice
        is_ahead = now + notice < other.ends_at < own.ends_at
        if is_in_wave and was_queued_briefly and has_same_length and leaves_time_to_train and is_ahead:
            limits.append(other.ends_at)
    return min(limits, default=None)


def query_shared_limit(context: TaskContext) -> float | None:
    """Apply `choose_shared_limit` to the run's tasks, or raise QueryError."""
    notice, now = context.settings.notice, time.time()
    submit_times = context.slurm.submit_times()
    allocations = {}
    for job in context.slurm.run_jobs(context.run):
        queued_at = submit_times.get(job.job_id)
        if job.task is None or queued_at is None:
            continue
        starts_at, ends_at = time_in(job.start), time_in(job.end)
        if job.state == "RUNNING" and starts_at and ends_at:
            allocations[job.name] = Allocation(
                replica=job.task, queued_at=queued_at, starts_at=starts_at, ends_at=ends_at
            )

    own = allocations.pop(context.task_id, None)
    return choose_shared_limit(own, allocations.values(), notice, now) if own else None


def query_other_wave_trains(context: TaskContext) -> bool:
    """Query whether a group of the other wave would continue the training without this one, or raise QueryError."""
    running = {job.task for job in context.slurm.run_jobs(context.run) if job.state == "RUNNING"}
    others = [replica for replica in running if replica is not None and wave_of(replica) != wave_of(context.replica)]
    return any(is_training(read_recent_events(context.run.events(replica))) for replica in others)
