"""Replay all events of a run to collect the history that its report shows."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events.event_types import Event, MetricsEvent, ValidationEvent
from launcher.extras.object_storage import uploader
from launcher.monitor.diagnosis.findings import Finding
from launcher.monitor.formatting import printable
from launcher.monitor.logs.rank_logs import locate_rank_log, read_tail
from launcher.monitor.state.goodput import HANG_SECONDS, TimeLoss
from launcher.monitor.state.group_state import GroupState
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import Snapshot
from launcher.monitor.state.stalls import last_commit_time
from launcher.monitor.watcher import Watcher
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm

#: Number of lines from the end of a failed rank's log that the report shows, and the number of such logs.
EXCERPT_LINES, MAX_EXCERPTS = 15, 50
#: The report's activity label for each group state. Nothing is drawn for an empty label.
STATE_LABELS = {
    GroupState.PENDING: "waiting",
    GroupState.REQUEUED: "waiting",
    GroupState.STARTING: "waiting",
    GroupState.WAITING: "waiting",
    GroupState.HEALING: "healing",
    GroupState.TRAINING: "training",
    GroupState.STALLED: "stalled",
    GroupState.LOST: "lost",
    GroupState.DONE: "",
}


class ActivitySpan(NamedTuple):
    """A period during which a replica group had one activity. Times are in Unix seconds."""

    activity: str
    start: float
    end: float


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
    validation: Mapping[str, Mapping[int, float]]
    """Loss of each validation set, by step."""
    steps: Sequence[tuple[float, int]]
    """The time and the number of committed steps, recorded whenever that number increased."""
    checkpoints: Mapping[str, Sequence[int]]
    lanes: Mapping[int, Sequence[ActivitySpan]]
    excerpts: Mapping[str, Sequence[str]]
    """The last lines of the failed ranks' logs, by `Incident.log_path`."""

    @property
    def state(self) -> RunState:
        return self.snapshot.state


def read_history(run: RunDir) -> RunHistory:
    """Replay a run's logs, query Slurm and the lighthouse, and list its checkpoints to collect the report's data."""
    recorder = _HistoryRecorder()
    with Watcher.for_run(run, Slurm(), use_cache=False) as watcher:
        watcher.on_event = recorder.record_event
        watcher.poll(final=True)
        snapshot = watcher.snapshot()
        state = snapshot.state

        start = state.first_event or state.manifest.created
        end = max(start + 1.0, snapshot.now)
        stalls = recorder.stalls
        if snapshot.is_stalled and (last_commit := last_commit_time(state)):
            stalls = [*stalls, (last_commit, end)]
        default_changes = [(start, "waiting")]  # For a group that has no events.
        lanes = {
            replica: mark_stalls(activity_spans(recorder.changes.get(replica, default_changes), end), stalls)
            for replica in sorted(state.groups)
        }
        return RunHistory(
            snapshot=snapshot,
            findings=watcher.update_findings(),
            start=start,
            end=end,
            losses=recorder.losses,
            gradient_norms=recorder.gradient_norms,
            validation=recorder.validation,
            steps=recorder.steps,
            checkpoints=_checkpoints_by_location(run),
            lanes=lanes,
            excerpts=_read_excerpts(run, state),
        )


def _read_excerpts(run: RunDir, state: RunState) -> dict[str, list[str]]:
    """Read the end of the logs of the latest failures, skipping logs that are missing or unreadable."""
    excerpts = {}
    for incident in [each for each in state.incidents if each.log_path and not each.is_planned][-MAX_EXCERPTS:]:
        if path := locate_rank_log(run, incident.log_path):
            with contextlib.suppress(OSError):
                excerpts[incident.log_path] = [printable(line) for line in read_tail(path, EXCERPT_LINES)[0]]
    return excerpts


def _checkpoints_by_location(run: RunDir) -> dict[str, list[int]]:
    """List the run's checkpoint steps on disk and in object storage, omitting locations that have none."""
    folder = run.checkpoints
    on_disk = [step for step, _ in list_checkpoints(folder)]
    locations = {str(folder): on_disk, **uploader.uploaded_steps(run)}
    return {location: steps for location, steps in locations.items() if steps}


@dataclass(slots=True)
class _HistoryRecorder:
    """Collects the losses, step times and group activity changes over a whole run, for the report's plots."""

    losses: dict[int, float] = field(default_factory=dict)
    gradient_norms: dict[int, float] = field(default_factory=dict)
    validation: dict[str, dict[int, float]] = field(default_factory=dict)
    steps: list[tuple[float, int]] = field(default_factory=list)
    changes: dict[int, list[tuple[float, str]]] = field(default_factory=dict)
    stalls: list[tuple[float, float]] = field(default_factory=list)
    """The periods in which the run made no progress because of a failure that had not been detected yet."""
    _last_commit: float = 0.0
    _detection_seconds: float = 0.0

    def record_event(self, state: RunState, event: Event) -> None:
        """Record the activity changes, new highest step and losses from an event already applied to ``state``.

        A repeated step overwrites its earlier loss, and a training loss that is not a number is ignored.
        """
        may_have_changed = state.groups if event.replica is None else [event.replica]
        for replica in may_have_changed:
            activity = _activity_label(state, replica)
            changes = self.changes.setdefault(replica, [])
            if not changes or changes[-1][1] != activity:
                changes.append((event.t, activity))

        detection_seconds = state.goodput.lost[TimeLoss.DETECTION]
        if (seconds := detection_seconds - self._detection_seconds) > HANG_SECONDS:
            self.stalls.append((self._last_commit, self._last_commit + seconds))
        self._last_commit, self._detection_seconds = state.goodput.last_commit or 0.0, detection_seconds

        latest_step = self.steps[-1][1] if self.steps else 0
        if state.step > latest_step:
            self.steps.append((event.t, state.step))

        if isinstance(event, MetricsEvent) and event.loss is not None:
            with contextlib.suppress(TypeError, ValueError):  # A user's script can report arbitrary values.
                self.losses[int(event.step)] = float(event.loss)
                if event.grad_norm is not None:
                    self.gradient_norms[int(event.step)] = float(event.grad_norm)
        elif isinstance(event, ValidationEvent):
            losses = self.validation.setdefault(str(event.dataset), {})
            losses[int(event.step)] = float(event.loss)


def _activity_label(state: RunState, replica: int) -> str:
    """Return a group's activity label for the report, counting a planned exit as waiting.

    The label is "waiting", "healing", "training", "validating", "stalled" or "lost", or "" if the group is done.
    """
    group = state.group(replica)
    incident = state.unresolved_incident(replica)
    if group.state is GroupState.LOST and incident is not None and incident.is_planned:
        return "waiting"
    if group.state is GroupState.TRAINING and group.latest_attempt.activity == "validation":
        return "validating"
    return STATE_LABELS[group.state]


def mark_stalls(spans: Sequence[ActivitySpan], stalls: Sequence[tuple[float, float]]) -> list[ActivitySpan]:
    """Return the spans with the parts of "training" that lie within the sorted ``stalls`` relabeled as "stalled"."""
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
    """Convert (time, activity) changes to spans, the last of which ends at ``end``. Empty activities are skipped."""
    changes_and_end = [*changes, (end, "")]
    return [
        ActivitySpan(activity, start, until)
        for (start, activity), (until, _) in itertools.pairwise(changes_and_end)
        if activity
    ]
