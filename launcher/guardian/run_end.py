"""The guardian's rules for a cancelled run: detect ``scancel ARRAY``, and remove the tasks that are left in the queue.

All functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from launcher.common.timestamps import time_in
from launcher.guardian.group_tasks import GroupTasks
from launcher.guardian.replacements import EVENT_DELAY_SECONDS
from launcher.monitor.state.guardian_actions import GuardianAction
from launcher.monitor.state.snapshot import Snapshot
from launcher.slurm.slurm_records import CLOCK_SKEW_SECONDS, Job


def leftover_task_actions(groups: Sequence[GroupTasks]) -> Iterator[GuardianAction]:
    """Yield a ``cancel`` for each task of a cancelled run that has nothing to save: it is queued or was fenced."""
    for tasks in groups:
        leftover = [
            task
            for task in tasks.live
            if task.state in ("PENDING", "COMPLETING") or (tasks.is_superseded(task) and tasks.has_launched(task))
        ]
        if leftover:
            why = f"{', '.join(task.name for task in leftover)}: the run was cancelled"
            yield GuardianAction("cancel", tasks.group.replica, why, tasks=leftover)


def cancelled_array_actions(snapshot: Snapshot, groups: Sequence[GroupTasks]) -> Iterator[GuardianAction]:
    """Yield a ``stop`` if a user has just cancelled all that remained of the first array, and only replacements run.

    Replacements have job IDs of their own, so ``scancel ARRAY`` misses them. This rule is a guess, because Slurm shows
    the same state after a user cancels the array's only remaining task. The run therefore stops with a save.
    """
    array = snapshot.state.manifest.array_job_id
    live = [tasks for tasks in groups if tasks.live]
    if not live or any(task.array_job_id == array for tasks in live for task in tasks.live):
        return
    if not all(tasks.group.replaced_at for tasks in live):  # A user submitted that task.
        return

    originals = [(tasks, task) for tasks in groups if (task := _last_original(snapshot, tasks)) is not None]
    requested_at = max(tasks.group.replacement_requested_at for tasks in live)
    is_cancelled = all(
        task.state == "CANCELLED"
        and snapshot.now - task.state_since > EVENT_DELAY_SECONDS  # `launcher scale` may have cancelled the task.
        for _, task in originals
    )
    if is_cancelled and any((time_in(task.end) or 0.0) > requested_at - CLOCK_SKEW_SECONDS for _, task in originals):
        yield GuardianAction("stop", live[0].group.replica, f"job {array} was cancelled")


def _last_original(snapshot: Snapshot, tasks: GroupTasks) -> Job | None:
    """Return the group's task from the first array if it was among the last to end, and only a user can have ended it.

    That excludes a task that was replaced, one whose group was ever removed by scaling down, and one that ended while
    other tasks of the array continued.
    """
    group, task = tasks.group, tasks.current
    if task is None or task.array_job_id != snapshot.state.manifest.array_job_id:
        return None
    was_replaced = group.replaced_at > group.latest_attempt.launched_at or (
        group.replaced_at and not group.latest_attempt.task
    )
    return None if was_replaced or group.was_removed or group.latest_attempt.ended_before_array else task
