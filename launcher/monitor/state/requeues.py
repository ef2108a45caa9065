"""Whether a replica group whose task has failed is to be requeued. Pure."""

from __future__ import annotations

from launcher.monitor.state.group_state import GroupStatus
from launcher.monitor.state.run_state import RunState
from launcher.slurm import Job

#: Requeues of a group without a new step in between.
MAX_REQUEUES = 10
#: States of a task that failed, or that Slurm has ended for good. (A person cancels.)
FAILED_STATES = ("FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "BOOT_FAIL", "PREEMPTED", "TIMEOUT")
#: Seconds for which a task must have run if it is to start again after its time limit. A shorter limit would only come
#: again: the task can only have missed the signal before it, because slurmctld was away.
MIN_RUNTIME_FOR_REQUEUE_SECONDS = 1200.0


def should_requeue_task(state: RunState, job: Job) -> bool:
    """Whether a guardian puts a task back into the queue that has failed, or that Slurm has ended for good."""
    group = None if job.task is None else state.groups.get(job.task)
    if group is None or job.state not in FAILED_STATES or state.finished or state.cancelled:
        return False
    is_short = (
        job.state == "TIMEOUT" and group.since - group.latest_attempt.launched_at <= MIN_RUNTIME_FOR_REQUEUE_SECONDS
    )
    return can_requeue_group(state, group) and not is_short


def can_requeue_group(state: RunState, group: GroupStatus) -> bool:
    """Whether a failed group is to be requeued: not if it was given up, or has ended well. Nor if it never ran, unless
    others train: then its node is to blame, and no mistake of the user."""
    if group.latest_attempt.fatal_error or group.latest_attempt.ended_cleanly:
        return False
    has_run = bool(group.attempt or state.members)
    return has_run and group.requeues < MAX_REQUEUES
