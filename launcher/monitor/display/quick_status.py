"""Publish what `status` and `list` would print, and show that instead of reading all of a run's logs."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence

from launcher.common.errors import QueryError
from launcher.common.formatting import format_duration, format_iso_time, printable
from launcher.common.logs import ignore_errors
from launcher.common.system import Echo
from launcher.monitor.diagnosis.findings import Finding, diagnose
from launcher.monitor.diagnosis.verdict import judge
from launcher.monitor.display.follow import output_width, status_exit_code
from launcher.monitor.display.run_metrics import run_to_json
from launcher.monitor.display.screen import PLAIN_TEXT_WIDTH, render_plain_text
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.published_status import PublishedStatus, PublishedTask, count_log_bytes, read_current_status
from launcher.tracking.replay_cache import has_only_unusable_caches
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.snapshot import Snapshot

SCREEN_WIDTHS = (80, 120, PLAIN_TEXT_WIDTH)
#: Replaces the verdict in `list` if Slurm hides the run's jobs and no guardian reports them.
UNKNOWN_VERDICT = "UNKNOWN"


def publish_status(run: RunDir, snapshot: Snapshot) -> None:
    """Store the status of a final snapshot."""
    findings = diagnose(snapshot)
    is_final = snapshot.has_ended or snapshot.state.finished
    jobs = [] if snapshot.state.finished else snapshot.slurm.jobs  # Slurm is not queried after the finish.
    PublishedStatus(
        t=time.time(),
        last_event=snapshot.state.last_event,
        final_log_bytes=count_log_bytes(run) if is_final else None,
        queried_at=snapshot.slurm.queried_at,
        tasks=[PublishedTask.from_job(job) for job in jobs],
        status=run_to_json(snapshot, findings),
        screens=[(width, render_plain_text(snapshot, findings, width, full_paths=True)) for width in SCREEN_WIDTHS],
        cells=progress_cells(snapshot, findings),
        exit_code=status_exit_code(snapshot, findings),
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


def print_quick_status(published: PublishedStatus, *, echo: Echo, as_json: bool) -> int:
    if as_json:
        echo(json.dumps({**published.status, "published_at": format_iso_time(published.t)}, indent=2))
        return published.exit_code
    fitting = [screen for screen in published.screens if screen[0] <= output_width()]
    _, lines = fitting[-1] if fitting else published.screens[0]
    for line in lines:
        echo(printable(line))
    if not published.is_final:
        echo(f"\nthe guardian published this status {format_duration(max(0.0, time.time() - published.t))} ago")
    return published.exit_code


def progress_cells(snapshot: Snapshot, findings: Sequence[Finding]) -> list[str]:
    """Return the training groups, the step, the loss and the verdict for `list`."""
    state = snapshot.state
    training = sum(each is GroupState.TRAINING for each in snapshot.reported_states().values())
    step = str(state.to_training_step(state.step) or state.manifest.initial_step)
    if state.last_step:
        step += f" of {state.to_training_step(state.last_step)}"
    loss = f"{state.progress.loss[1]:.4f}" if state.progress.loss else "-"
    if snapshot.slurm.are_jobs_hidden and "Slurm" in snapshot.read_errors and not snapshot.was_cancelled_in_slurm:
        return ["-", step, loss, UNKNOWN_VERDICT]
    return [f"{training} of {state.size}" if training else "-", step, loss, judge(snapshot, findings).health.label]
