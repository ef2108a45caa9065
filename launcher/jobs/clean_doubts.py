"""Find the reasons why `launcher clean` cannot be sure that a run's older checkpoints are obsolete."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.errors import QueryError
from launcher.common.events.event_types import ExitEvent
from launcher.common.events.launcher_log import read_recent_events
from launcher.common.files import exists_in_listing
from launcher.common.output import format_names
from launcher.common.project_paths import clone_root
from launcher.common.protocol.exit_causes import Cause
from launcher.preflight.saved_run import Successors
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from launcher.slurm.run_jobs import JobTag, RunJobs
from launcher.slurm.slurm_records import PendingJob


@dataclass(frozen=True, slots=True)
class UnstartedJobs:
    """The jobs whose initial checkpoint is unknown. Only a job's script determines it, and Slurm may hide that."""

    suspects: Sequence[str] = ()
    """The names of those that may start from any run."""
    others: Sequence[PendingJob] = ()
    """Other users' jobs from other directories, which count only for the runs that their command names."""

    def describe_doubt(self, run: RunDir) -> str:
        mention = re.compile(rf"\b{re.escape(run.name)}\b")
        naming = [f"job {job.array_job_id}" for job in self.others if mention.search(job.command)]
        names = list(dict.fromkeys([*self.suspects, *naming]))
        return f"queued {format_names(names)} may start from it; if not, add --ignore-queued" if names else ""


def query_unstarted_jobs(outputs: Outputs, active: Sequence[RunDir], slurm: Slurm) -> UnstartedJobs:
    """Query the pending jobs without a run, and add the ``active`` runs whose manifest cannot be read yet."""
    started = [run for run in active if os.access(run.manifest_path, os.R_OK)]
    unstarted = [run for run in active if run not in started]
    try:
        pending = slurm.pending_jobs()
    except QueryError:
        if not all(run.is_local for run in outputs.runs()):
            raise
        pending = []  # This machine may have no Slurm.

    known = [RunJobs.load(run) for run in started]
    listed_ids = {run.array_job_id for run in unstarted}
    shared_folders = {os.path.realpath(folder) for folder in (clone_root(), outputs.root.absolute().parent)}
    suspects = [run.name for run in unstarted]
    others = []
    for job in pending:
        tag = JobTag.parse(job.command)
        if job.array_job_id in listed_ids or any(each.includes(job.array_job_id, tag) for each in known):
            continue
        if job.user_id == os.geteuid() or os.path.realpath(job.work_dir) in shared_folders:
            suspects.append(f"job {job.array_job_id}")
        else:
            others.append(job)
    return UnstartedJobs(suspects, others)


def describe_rollback_doubt(run: RunDir, successors: Successors, *, is_named: bool) -> str:
    """Return why the user may still roll an ended run back, or "". A user also cancels a run in order to do that."""
    if exists_in_listing(run.finished):
        return ""
    if _has_diverged(run):
        doubt = "the run diverged, and no later run has saved a later step"
    elif not is_named:
        doubt = "the run is unfinished, and no later run has saved a later step; name the run to delete it"
    else:
        return ""
    successor, successor_step = successors.find_latest(run.name) or (None, 0)
    is_overtaken = successor_step > max(dict(list_checkpoints(run.checkpoints)), default=0)
    return "" if successor and is_overtaken and not _has_diverged(successor) else doubt


def _has_diverged(run: RunDir) -> bool:
    """Return True if non-finite gradients ended the last attempt of a group."""
    for events in run.path.glob(f"{run.name}_*.events.jsonl"):
        exits = [event for event in read_recent_events(events) if isinstance(event, ExitEvent)]
        if exits and exits[-1].cause == Cause.DIVERGES.name:
            return True
    return False
