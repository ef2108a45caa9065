"""Decide when a replica group gets a replacement task, and which of its tasks to cancel afterward.

Slurm keeps a task on an unreachable node until ``SlurmdTimeout`` expires, and does not restart a requeued task while it
is ``COMPLETING``. The guardian avoids both delays in three steps:

1. ``probe``: if a group has dropped out of the quorum without reporting why, ping its launcher.
2. ``replace``: submit a second task for the group. The old task stays, so a rejected submission costs nothing.
3. ``cancel``: once one of the two tasks runs the group, cancel the other.

A false alarm is safe, because the newer copy of a group fences the older one (`launcher/mailbox.py`). A command without
torchft is never replaced: nothing stops an unreachable copy from writing checkpoints, and its checkpoint path may
contain the job ID.

All functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from launcher.common.timestamps import time_in
from launcher.monitor.diagnosis.exclusions import nodes_to_avoid
from launcher.monitor.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.monitor.state.guardian_actions import GuardianAction
from launcher.monitor.state.snapshot import Snapshot
from launcher.slurm import Job, first_host

#: Seconds that a group must be silent and out of the quorum before its launcher is probed.
PROBE_AFTER_SECONDS = 20.0
#: Seconds that a requeued task may stay ``COMPLETING`` before it is replaced. This is Slurm's default ``KillWait``.
COMPLETING_TIMEOUT_SECONDS = 30.0
#: Tolerated difference between the clocks of slurmctld and the guardian, in seconds.
CLOCK_SKEW_SECONDS = 10.0


def replacement_actions(snapshot: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    """Yield a ``probe`` or ``replace`` action if a group's task has gone silent or is stuck in ``COMPLETING``.

    This applies only if the run uses torchft and still needs the group, and the group has no other task. A silent task
    is probed first, which requires a healthy peer, and is replaced after a failed probe. A requeued task is stuck if it
    stays ``COMPLETING`` for `COMPLETING_TIMEOUT_SECONDS`. Other tasks of the group do not count if they are exiting
    after a cancellation.
    """
    state = snapshot.state
    is_wanted = not (
        state.reached_last_step
        or group.latest_attempt.fatal_error
        or group.latest_attempt.ended_cleanly
        or state.is_surplus(group)
    )
    if not state.manifest.uses_torchft or not is_wanted or not job.node or _viable_tasks(snapshot, job.duplicates):
        return

    if job.state == "COMPLETING" and _is_requeued(snapshot, job):
        since = max(group.since, group.requeue_requested_at)  # 0 until an event of the group has been read
        seconds = snapshot.now - since
        if since and group.state not in IN_QUORUM and seconds > COMPLETING_TIMEOUT_SECONDS:
            why = f"its task is still COMPLETING on {job.node} after {seconds:.0f} s"
            exclude = nodes_to_avoid(snapshot, group, blocked_node=first_host(job.node))
            yield GuardianAction("replace", group.replica, why, exclude)

    elif job.state == "RUNNING" and _is_silent(snapshot, job, group):
        if group.latest_attempt.action_times.get("probe", 0.0) > group.since:
            exclude = sorted({group.host, *nodes_to_avoid(snapshot, group, blocked_node=group.host)})
            yield GuardianAction("replace", group.replica, f"{group.host} is unreachable", exclude)
        elif healthy_peer(snapshot) is not None:
            yield GuardianAction("probe", group.replica, f"{group.host} is silent or cannot reach the lighthouse")


def healthy_peer(snapshot: Snapshot) -> int | None:
    """Return the lowest number of a replica group that is in the quorum, or None if there is none."""
    return min(
        (each for each in snapshot.state.members if snapshot.state.get_or_add_group(each).state in IN_QUORUM),
        default=None,
    )


def _viable_tasks(snapshot: Snapshot, tasks: Iterable[Job]) -> list[Job]:
    """Return ``tasks`` without those that appear to be ``COMPLETING`` after a cancellation.

    A cancelled task can stay in that state for minutes.
    """
    return [task for task in tasks if task.state != "COMPLETING" or _is_requeued(snapshot, task)]


def _is_requeued(snapshot: Snapshot, job: Job) -> bool:
    """Guess from its start time whether a ``COMPLETING`` task was requeued rather than cancelled.

    squeue prints the same state for both, but it shows an expected start time only for a task that will run again.
    """
    return (time_in(job.start) or 0.0) > snapshot.slurm.queried_at - CLOCK_SKEW_SECONDS


def _is_silent(snapshot: Snapshot, job: Job, group: GroupStatus) -> bool:
    """Guess whether the group's attempt in ``job`` has vanished without reporting an exit.

    The group must have been lost for `PROBE_AFTER_SECONDS`, or be starting on a node that Slurm reports as
    unresponsive. A group that is waiting for a quorum does not count as lost.
    """
    has_launched = (time_in(job.start) or 0.0) < group.latest_attempt.launched_at + CLOCK_SKEW_SECONDS
    if group.latest_attempt.has_ended or not has_launched or first_host(job.node) != group.host:
        return False
    if group.state is GroupState.STARTING:  # it has not joined a quorum, so only Slurm can detect the loss
        node = snapshot.slurm.nodes.get(group.host)
        return node is not None and not node.is_responding
    is_missing = group.state is GroupState.LOST and group.replica not in snapshot.state.waiting.requested
    return is_missing and snapshot.now - group.since > PROBE_AFTER_SECONDS


def redundant_task_actions(snapshot: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    """Yield one ``cancel`` for a group's superseded or duplicate pending tasks, only if the group has several tasks.

    ``job`` is the group's most advanced task. The running task that started last is kept once it runs the group. Until
    then, the oldest pending task is kept too. After the run's last step, only the pending tasks are cancelled.
    """
    tasks = [job, *job.duplicates]
    pending = [task for task in tasks if task.state == "PENDING"]
    running = [task for task in tasks if task.state == "RUNNING"]
    # The task that started last fences the others as soon as it launches the group.
    latest = max(running, key=lambda task: (task.start, task.array_job_id), default=None)
    # The old task may restart the group on a node that is still cut off, so it counts only once it is in the quorum.
    is_newest = latest is max(tasks, key=lambda task: task.array_job_id)
    is_active = group.state in IN_QUORUM or (group.is_running and is_newest)

    if snapshot.state.reached_last_step:
        redundant, why = pending, "the run has finished"
    elif latest is not None and first_host(latest.node) == group.host and is_active:
        redundant, why = (
            [task for task in _viable_tasks(snapshot, tasks) if task is not latest],
            f"{latest.name} runs the group",
        )
    elif job.state == "RUNNING" and _is_fenced(job, group):
        redundant, why = [job], "a newer task has taken over"
    else:  # keep the oldest: it has been in the queue longest
        redundant, why = sorted(pending, key=lambda task: task.array_job_id)[1:], "an older task is in the queue"

    if job.duplicates and redundant:
        yield _cancel_action(group, redundant, why)


def _is_fenced(job: Job, group: GroupStatus) -> bool:
    """Guess from job IDs, times and hosts whether a newer task has taken over the group from ``job``.

    The replacement counts even if it has been requeued since.
    """
    has_successor = any(other.array_job_id > job.array_job_id for other in job.duplicates)
    started_before = (time_in(job.start) or 0.0) < group.latest_attempt.launched_at
    return has_successor and started_before and first_host(job.node) != group.host


def orphaned_replacement_actions(snapshot: Snapshot) -> Iterator[GuardianAction]:
    """Yield a ``cancel`` for each replacement task that is left over after the run's original array was cancelled.

    Nothing is yielded while a group that was never replaced still has an active task. Replacements have job IDs of
    their own, so ``scancel ARRAY`` misses them. Tasks that are already ``COMPLETING`` are skipped.
    """
    state = snapshot.state
    array = state.manifest.array_job_id
    jobs = [(job, state.groups[job.task]) for job in snapshot.slurm.jobs if job.task in state.groups]
    originals = [job for job, group in jobs if job.array_job_id == array and not state.is_surplus(group)]
    live = [(job, group) for job, group in jobs if job.is_active]
    is_cancelled = bool(originals) and all(job.state == "CANCELLED" for job in originals)
    if is_cancelled and all(group.was_replaced for _, group in live):
        for job, group in live:
            if job.state != "COMPLETING":
                yield _cancel_action(group, [job], f"job {array} was cancelled")


def _cancel_action(group: GroupStatus, tasks: list[Job], why: str) -> GuardianAction:
    """Return an action that cancels ``tasks``, without performing it."""
    return GuardianAction("cancel", group.replica, f"{', '.join(task.name for task in tasks)}: {why}", tasks=tasks)
