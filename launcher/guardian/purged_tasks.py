"""Restore a replica group whose failed task Slurm has purged (``MinJobAge``) before a guardian could requeue it.

As with `launcher scale`, the group gets a copy of another group's task. Slurm no longer shows whether the purged task
failed or was cancelled, so the run's events decide. The rule keeps these invariants, which
`tests/simulation/test_histories.py` checks on random histories:

- A group whose launcher died while no guardian was running gets a task again, provided that another group trains.
- A group stays missing if its launcher, its log or a guardian recorded that its task was stopped.

If a guardian dies between recording a requeue and sending it, the purged task looks as if a user had cancelled it after
the requeue. That group also stays missing, and the finding ``replica_missing`` reports it.

All functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from launcher.common.protocol.exit_causes import Cause
from launcher.guardian.group_tasks import GroupTasks
from launcher.slurm.slurm_records import Job
from launcher.tracking.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.tracking.state.guardian_actions import GuardianAction
from launcher.tracking.state.requeues import can_requeue_group, is_obsolete
from launcher.tracking.state.run_state import RunState

#: Causes for which Slurm stops a task by itself.
SLURM_CAUSES = (Cause.NODE_DOWN, Cause.PREEMPTED, Cause.TIME_LIMIT)


def restore_actions(
    state: RunState, absent: Sequence[GroupStatus], listed: Sequence[GroupTasks]
) -> Iterator[GuardianAction]:
    """Yield a ``restore``, without exclusions, for each group whose failed task was purged."""
    failed = [group for group in absent if _has_unrepaired_failure(state, group)]
    if not failed:
        return
    source = _task_to_copy(state, listed)
    if source is None:
        return

    with_task = {tasks.group.replica for tasks in listed if _has_latest_task(state, tasks)}
    for group in failed:
        if group.replica not in with_task:
            yield GuardianAction("restore", group.replica, "Slurm has purged its failed task", tasks=[source])


def _has_unrepaired_failure(state: RunState, group: GroupStatus) -> bool:
    """Return True if a group's attempt ended with no sign that a user stopped its task."""
    attempt = group.latest_attempt
    if group.state not in (GroupState.LOST, GroupState.STARTING) or not can_requeue_group(state, group):
        return False
    # A task that was back in the queue can only have disappeared because it was cancelled.
    was_requeued = "requeue" in attempt.action_times or attempt.has_requeue_in_log
    was_queued_again = was_requeued or group.replaced_at > group.since
    if was_queued_again or attempt.was_task_stopped:
        return False

    causes = {item.cause for item in attempt.evidence}
    if incident := state.unresolved_incident(group.replica):
        causes.update(item.cause for item in incident.evidence)
    if Cause.CANCELLED in causes:
        return False
    meant_to_continue = attempt.restarts_in_place or group.requeue_requested_at > attempt.launched_at
    return not attempt.has_ended or meant_to_continue or not causes.isdisjoint(SLURM_CAUSES)


def _has_latest_task(state: RunState, tasks: GroupTasks) -> bool:
    """Return False if only obsolete tasks remain. Slurm keeps an array's last task for as long as any other."""
    return bool(tasks.live) or not all(is_obsolete(state, task, tasks.group) for task in tasks.all)


def _task_to_copy(state: RunState, listed: Sequence[GroupTasks]) -> Job | None:
    """Return the task of a group in the quorum. Surplus groups are skipped, because they request idle nodes."""
    for tasks in listed:
        is_regular_member = tasks.group.state in IN_QUORUM and not state.is_surplus(tasks.group)
        if is_regular_member and tasks.current is not None and tasks.current.state == "RUNNING":
            return tasks.current
    return None
