"""Mark a run as finished, and keep its Slurm tasks from delaying other jobs."""

from __future__ import annotations

import json
from collections.abc import Mapping

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError
from launcher.common.events.event_types import ExitEvent
from launcher.common.events.launcher_log import record_event
from launcher.common.files import create_once, exists_in_listing
from launcher.common.logs import logger
from launcher.node.exit_diagnosis import oom_kill_count
from launcher.node.task_context import TaskContext
from launcher.replica_group.job_requeue import JobRequeue
from launcher.run.mailbox import latest_attempt


def mark_run_finished(context: TaskContext) -> None:
    """Keep further attempts and pending tasks from starting, once the final step is saved."""
    run = context.run
    if not run.is_final_step_saved(context.manifest):  # Another group is still saving it.
        return
    is_first = True
    with absorb("mark the run as finished", KitError):
        is_first = create_once(run.finished, json.dumps({"replica": context.replica}) + "\n")
    if is_first:  # Otherwise, hundreds of groups would query Slurm at once.
        with absorb("cancel the pending tasks", KitError):
            _cancel_pending_tasks(context)


def _cancel_pending_tasks(context: TaskContext) -> None:
    """Cancel the tasks that could wait days for a node, only to find the run finished."""
    run = context.run
    slurm = context.slurm
    jobs = slurm.tasks(run)
    tasks = [task for job in jobs for task in job.group_tasks]
    pending = [task for task in tasks if task.state == "PENDING"]
    if not pending:
        return
    awaited = slurm.dependency_job_ids()  # A cancelled task would not satisfy another job's dependency.
    cancelled = [task.name for task in pending if task.array_job_id not in awaited]
    if cancelled:
        slurm.cancel(*cancelled)

    for job in jobs:
        if job.name in cancelled:  # A cancelled task cannot record its own exit.
            replica = job.task or 0
            attempt = latest_attempt(run.lease_dir(replica)) or 0
            event = ExitEvent(code=0, reason="the run has finished")
            record_event(run.events(replica), event, replica=replica, attempt=attempt)


def requeue_to_clear_oom_state(context: TaskContext, env: Mapping[str, str], oom_kills_before: int) -> bool:
    """Requeue a finished task if an earlier OOM kill would block a dependent job.

    Slurm would record the task as OUT_OF_MEMORY, so an ``afterok`` dependency would never be satisfied. The requeued
    task finds the run finished and exits with 0.
    """
    run = context.run
    if run.is_local or not context.task_id:
        return False
    if oom_kill_count() <= oom_kills_before:
        return False
    try:
        if run.array_job_id not in context.slurm.dependency_job_ids():
            return False
    except KitError as error:
        logger.warning(f"could not check whether another job waits for this one: {error}")
        return False

    problem = "after an OOM kill on this node, Slurm may record the job as OUT_OF_MEMORY and not start `afterok` jobs"
    would_repeat_training = exists_in_listing(run.command_file) or not exists_in_listing(run.finished)
    if would_repeat_training:
        logger.warning(
            f"warning: {problem}; run `scontrol update JobId=ID Dependency=afterany:{context.task_id}` for each"
        )
        return False
    logger.warning(f"{problem}; requeuing the task once to clear that state")
    return JobRequeue(context, env).requeue()
