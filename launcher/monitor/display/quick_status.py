"""Publish a run's tasks and its row of `list`, which then does not have to read the run's logs."""

from __future__ import annotations

import time

from launcher.common.errors import QueryError
from launcher.common.logs import ignore_errors
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.verdict import judge
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.published_status import PublishedStatus, PublishedTask, count_log_bytes, read_current_status
from launcher.tracking.replay_cache import has_only_unusable_caches
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.snapshot import Snapshot

#: Replaces the verdict in `list` if Slurm hides the run's jobs and no guardian reports them.
UNKNOWN_VERDICT = "UNKNOWN"


def publish_status(run: RunDir, snapshot: Snapshot) -> None:
    """Store the status of a final snapshot."""
    is_final = snapshot.has_ended or snapshot.state.finished
    jobs = [] if snapshot.state.finished else snapshot.slurm.jobs  # Slurm is not queried after the finish.
    PublishedStatus(
        t=time.time(),
        last_event=snapshot.state.last_event,
        final_log_bytes=count_log_bytes(run) if is_final else None,
        queried_at=snapshot.slurm.queried_at,
        tasks=[PublishedTask.from_job(job) for job in jobs],
        cells=progress_cells(snapshot),
        validation=validation_losses(snapshot),
    ).write(run)


def find_quick_status(run: RunDir, slurm: Slurm) -> PublishedStatus | None:
    """Return the guardian's current status for another user's run, or for one without a usable replay cache."""
    published = read_current_status(run)
    if published is None:
        return None
    if not (run.other_owner or has_only_unusable_caches(run)):
        return None
    with ignore_errors(QueryError):  # The tasks may just have exited, or a user may have requeued them.
        if any(job.is_active for job in slurm.tasks(run)) == published.is_final:
            return None
    return published


def validation_losses(snapshot: Snapshot) -> dict[str, float]:
    return {name: loss for name, (_, loss) in snapshot.state.progress.validation.items()}


def progress_cells(snapshot: Snapshot) -> list[str]:
    """Return the training groups, the step, the loss and the verdict for `list`."""
    state = snapshot.state
    training = sum(each is GroupState.TRAINING for each in snapshot.reported_states().values())
    step = str(state.to_training_step(state.step) or state.manifest.initial_step)
    if state.last_step:
        step += f" of {state.to_training_step(state.last_step)}"
    loss = f"{state.progress.loss[1]:.4f}" if state.progress.loss else "-"
    if snapshot.slurm.are_jobs_hidden and "Slurm" in snapshot.read_errors and not snapshot.was_cancelled_in_slurm:
        return ["-", step, loss, UNKNOWN_VERDICT]
    verdict = judge(snapshot, diagnose(snapshot))
    return [f"{training} of {state.size}" if training else "-", step, loss, verdict.health.label]
