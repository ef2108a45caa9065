"""Collect the history of a run that its report shows."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.formatting import printable
from launcher.extras.object_storage import uploader
from launcher.extras.report.earlier_runs import Part, Totals, join_validation, read_parts, sum_costs
from launcher.monitor.diagnosis.findings import Finding, diagnose
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.logs.rank_logs import locate_rank_log, read_tail
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from launcher.tracking.state.stalls import last_commit_time
from launcher.tracking.watcher import Watcher

#: Number of lines from the end of a failed rank's log that the report shows.
EXCERPT_LINES = 15
#: Maximum number of such logs.
MAX_EXCERPTS = 50


class ActivitySpan(NamedTuple):
    """A period during which a replica group had one activity. Times are in Unix seconds."""

    activity: str
    start: float
    end: float


class EarlierSteps(NamedTuple):
    """The curves of the runs that a run continues, up to each fork."""

    losses: Mapping[int, float]
    learning_rates: Mapping[int, float]
    forks: Mapping[str, int]
    """The last step that each of these runs contributes, oldest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunHistory:
    """The data of a report: a run's final state, problems, losses, steps, checkpoints and group activity over time."""

    snapshot: Snapshot
    findings: Sequence[Finding]
    start: float
    end: float
    losses: Mapping[int, float]
    """Training loss by step."""
    gradient_norms: Mapping[int, float]
    learning_rates: Mapping[int, float]
    earlier: EarlierSteps
    validation: Mapping[str, Mapping[int, float]]
    """Loss of each validation set by step, including the earlier runs'."""
    totals: Totals
    steps: Sequence[tuple[float, int]]
    """The time and the number of committed steps, in time order. A rollback lowers the number."""
    checkpoints: Mapping[str, Sequence[int]]
    lanes: Mapping[int, Sequence[ActivitySpan]]
    excerpts: Mapping[str, Sequence[str]]
    """The last lines of the failed ranks' logs, by `Incident.log_path`."""

    @property
    def state(self) -> RunState:
        return self.snapshot.state


def read_history(run: RunDir) -> RunHistory:
    """Collect the report's data from the logs, Slurm, the lighthouse and the checkpoints."""
    with Watcher.for_run(run, Slurm()) as watcher:
        watcher.poll(final=True)
        snapshot = watcher.snapshot()
        state = snapshot.state
        timeline = state.timeline

        start = state.first_event or state.manifest.created
        end = max(start + 1.0, snapshot.now)
        stalls = timeline.stalls
        if snapshot.is_stalled and (last_commit := last_commit_time(state)):
            stalls = [*stalls, (last_commit, end)]
        default_changes = [(start, "waiting")]  # For a group that has no events.
        lanes = {
            replica: mark_stalls(activity_spans(timeline.activities.get(replica, default_changes), end), stalls)
            for replica in sorted(state.groups)
        }
        parts = read_parts(SavedRun(run, state.manifest), state)
        summary = snapshot.summary
        return RunHistory(
            snapshot=snapshot,
            findings=diagnose(watcher.snapshot()),
            start=start,
            end=end,
            losses=timeline.losses.points,
            gradient_norms=timeline.gradient_norms.points,
            learning_rates=timeline.learning_rates.points,
            earlier=_join_earlier_steps(parts[:-1]),
            validation=join_validation(parts),
            totals=sum_costs(parts, summary.gpu_hours if summary else None),
            steps=[(t, step) for curve in timeline.step_times for step, t in curve.points.items()],
            checkpoints=_checkpoints_by_location(run),
            lanes=lanes,
            excerpts=_read_excerpts(run, state),
        )


def _join_earlier_steps(parts: Sequence[Part]) -> EarlierSteps:
    losses: dict[int, float] = {}
    rates: dict[int, float] = {}
    forks = {}
    for part in parts:
        rates |= part.points(part.state.timeline.learning_rates)
        if own_losses := part.points(part.state.timeline.losses):
            losses |= own_losses
            forks[part.run.manifest.title] = int(part.last_step)
    return EarlierSteps(losses, rates, forks)


def _read_excerpts(run: RunDir, state: RunState) -> dict[str, list[str]]:
    """Read the end of the logs of the latest failures."""
    excerpts = {}
    for incident in [each for each in state.incidents if each.log_path and not each.is_planned][-MAX_EXCERPTS:]:
        if path := locate_rank_log(run, incident.log_path):
            with contextlib.suppress(OSError):
                excerpts[incident.log_path] = [printable(line) for line in read_tail(path, EXCERPT_LINES)[0]]
    return excerpts


def _checkpoints_by_location(run: RunDir) -> dict[str, list[int]]:
    """List the run's checkpoint steps on disk and in object storage."""
    folder = run.checkpoints
    on_disk = [step for step, _ in list_checkpoints(folder)]
    locations = {str(folder): on_disk, **uploader.uploaded_steps(run)}
    return {location: steps for location, steps in locations.items() if steps}


def mark_stalls(spans: Sequence[ActivitySpan], stalls: Sequence[tuple[float, float]]) -> list[ActivitySpan]:
    """Relabel the training time within ``stalls``, which must be sorted, as "stalled"."""
    marked = []
    for span in spans:
        start = span.start
        for stall_start, stall_end in stalls if span.activity == "training" else ():
            if stall_start < span.end and stall_end > start:
                stall = ActivitySpan("stalled", max(start, stall_start), min(stall_end, span.end))
                marked += [ActivitySpan("training", start, stall.start), stall]
                start = stall.end
        marked.append(span._replace(start=start))
    return [span for span in marked if span.end > span.start or span.activity != "training"]


def activity_spans(changes: Sequence[tuple[float, str]], end: float) -> list[ActivitySpan]:
    """Convert (time, activity) changes to spans."""
    changes_and_end = [*changes, (end, "")]
    return [
        ActivitySpan(activity, start, until)
        for (start, activity), (until, _) in itertools.pairwise(changes_and_end)
        if activity
    ]
