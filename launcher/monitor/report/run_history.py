"""Replay all events of a run to collect the history that its report shows."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.checkpoints.storage import copier
from launcher.common.events import Event
from launcher.monitor.diagnosis.findings import Finding
from launcher.monitor.state.group_state import GroupState
from launcher.monitor.state.run_state import RunState
from launcher.monitor.watcher import Watcher
from launcher.run import RunDir
from launcher.slurm import Slurm

#: The report's activity label for each group state. Nothing is drawn for an empty label.
STATE_LABELS = {
    GroupState.PENDING: "waiting",
    GroupState.REQUEUED: "waiting",
    GroupState.STARTING: "waiting",
    GroupState.WAITING: "waiting",
    GroupState.HEALING: "healing",
    GroupState.TRAINING: "training",
    GroupState.STALLED: "training",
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

    state: RunState
    findings: Sequence[Finding]
    start: float
    end: float
    losses: Mapping[int, float]
    """Training loss by step."""
    validation: Mapping[str, Mapping[int, float]]
    """Loss of each validation set, by step."""
    steps: Sequence[tuple[float, int]]
    """The time and the number of committed steps, recorded whenever that number increased."""
    checkpoints: Mapping[str, Sequence[int]]
    lanes: Mapping[int, Sequence[ActivitySpan]]


def read_history(run: RunDir) -> RunHistory:
    """Replay a run's logs, query Slurm and the lighthouse, and list its checkpoints to collect the report's data."""
    recorder = _HistoryRecorder()
    with Watcher.for_run(run, Slurm()) as watcher:
        watcher.on_event = recorder.record_event
        watcher.poll(final=True)
        state = watcher.state

        start = state.first_event or state.manifest.created
        end = max(start + 1.0, watcher.snapshot().now)
        default_changes = [(start, "waiting")]  # For a group that has no events.
        lanes = {
            replica: activity_spans(recorder.changes.get(replica, default_changes), end)
            for replica in sorted(state.groups)
        }
        return RunHistory(
            state=state,
            findings=watcher.update_findings(),
            start=start,
            end=end,
            losses=recorder.losses,
            validation=recorder.validation,
            steps=recorder.steps,
            checkpoints=_checkpoints_by_location(run),
            lanes=lanes,
        )


def _checkpoints_by_location(run: RunDir) -> dict[str, list[int]]:
    """List the run's checkpoint steps on disk and in object storage, omitting locations that have none."""
    folder = run.checkpoints
    on_disk = [step for step, _ in list_checkpoints(folder)]
    locations = {str(folder): on_disk, **copier.uploaded_steps(run)}
    return {location: steps for location, steps in locations.items() if steps}


@dataclass(slots=True)
class _HistoryRecorder:
    """Collects the losses, step times and group activity changes over a whole run, for the report's plots."""

    losses: dict[int, float] = field(default_factory=dict)
    validation: dict[str, dict[int, float]] = field(default_factory=dict)
    steps: list[tuple[float, int]] = field(default_factory=list)
    changes: dict[int, list[tuple[float, str]]] = field(default_factory=dict)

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

        latest_step = self.steps[-1][1] if self.steps else 0
        if state.step > latest_step:
            self.steps.append((event.t, state.step))

        if event.kind == "metrics":
            with contextlib.suppress(TypeError, ValueError):  # A user's script can report arbitrary values.
                self.losses[int(event.get("step"))] = float(event.get("loss"))
        elif event.kind == "validation":
            losses = self.validation.setdefault(str(event.get("dataset")), {})
            losses[int(event.get("step"))] = float(event.get("loss"))


def _activity_label(state: RunState, replica: int) -> str:
    """Return a group's activity label for the report, counting a stall as training and a planned exit as waiting.

    The label is "waiting", "healing", "training", "validating" or "lost", or an empty string if the group is done.
    """
    group = state.get_or_add_group(replica)
    incident = state.unresolved_incident(replica)
    if group.state is GroupState.LOST and incident is not None and incident.is_planned:
        return "waiting"
    if group.state is GroupState.TRAINING and group.latest_attempt.activity == "validation":
        return "validating"
    return STATE_LABELS[group.state]


def activity_spans(changes: Sequence[tuple[float, str]], end: float) -> list[ActivitySpan]:
    """Convert (time, activity) changes to spans, the last of which ends at ``end``. Empty activities are skipped."""
    changes_and_end = [*changes, (end, "")]
    return [
        ActivitySpan(activity, start, until)
        for (start, activity), (until, _) in itertools.pairwise(changes_and_end)
        if activity
    ]
