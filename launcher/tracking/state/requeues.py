"""Decide whether the guardian should requeue a replica group whose task failed."""

from __future__ import annotations

import math

from launcher.common.timestamps import time_in
from launcher.slurm.slurm_records import FAILURE_REASONS, Job
from launcher.tracking.state.group_state import GroupStatus
from launcher.tracking.state.run_state import RunState

#: Limit on a group's requeues without progress.
MAX_REQUEUES = 10
#: Interval between the tries of a task that has failed `MAX_REQUEUES` times in a row before its launcher started.
OUTAGE_RETRY_SECONDS = 900.0
#: Those tries end within this time of the first failure.
OUTAGE_TIMEOUT_SECONDS = 86400.0
#: States of a task that failed or that Slurm terminated. CANCELLED is excluded because it is a user's decision.
FAILED_STATES = ("FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "BOOT_FAIL", "PREEMPTED", "TIMEOUT")
#: Minimum runtime for requeuing a task that hit its time limit. A longer task can only have missed the warning signal
#: because slurmctld was down, whereas a shorter one would just time out again.
MIN_RUNTIME_FOR_REQUEUE_SECONDS = 1200.0


def was_stopped(job: Job, queried_at: float) -> bool:
    """Return True if a group's last task ends without failing, as after scancel."""
    if any(task.will_run(queried_at) for task in job.group_tasks):
        return False
    if job.state == "COMPLETING":
        return not job.reason.startswith(FAILURE_REASONS)
    return job.state not in FAILED_STATES


def should_requeue_task(state: RunState, job: Job) -> bool:
    group = None if job.task is None else state.groups.get(job.task)
    if group is None or job.is_local or job.state not in FAILED_STATES or state.finished or state.cancelled:
        return False
    if job.state == "TIMEOUT" and state.manifest.is_conventional:
        return False
    runtime = group.since - group.latest_attempt.launched_at
    is_short = job.state == "TIMEOUT" and runtime <= MIN_RUNTIME_FOR_REQUEUE_SECONDS
    return can_requeue_group(state, group) and not is_short and not is_obsolete(state, job, group)


def is_obsolete(state: RunState, job: Job, group: GroupStatus) -> bool:
    """Return True if another task has taken over the failed task's group."""
    attempt = group.latest_attempt
    if attempt.task in ("", job.name):
        return False
    incident = state.last_incident.get(group.replica)  # The time of the last commit is reset when a group is lost.
    active_at = max(attempt.launched_at, attempt.last_commit or 0.0, incident.opened_at if incident else 0.0)
    return job.name in group.task_launches or (time_in(job.end) or math.inf) < active_at


def can_requeue_group(state: RunState, group: GroupStatus) -> bool:
    """Return True if the group has requeues left and is unlikely to fail again.

    If a group never launched while others are in a quorum, that points to a faulty node instead of a user error.
    """
    if group.latest_attempt.fatal_error or group.latest_attempt.ended_cleanly:
        return False
    has_run = bool(group.attempt or state.quorum.members)
    return has_run and group.requeues < MAX_REQUEUES and _has_starts_left(state, group)


def is_waiting_for_repair(group: GroupStatus) -> bool:
    """Return True if a group's job script keeps failing, as when a mount or the module system is down."""
    return len(group.latest_attempt.failed_starts) >= MAX_REQUEUES


def _has_starts_left(state: RunState, group: GroupStatus) -> bool:
    if not is_waiting_for_repair(group):
        return True
    failed_starts = group.latest_attempt.failed_starts
    # The try after the latest requeue has just failed, so another one would follow that requeue by two intervals.
    next_try_at = failed_starts[-1] + 2 * OUTAGE_RETRY_SECONDS
    has_trained = state.step > 0
    return has_trained and next_try_at < failed_starts[0] + OUTAGE_TIMEOUT_SECONDS
