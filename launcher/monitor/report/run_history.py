"""Reads a run from beginning to end."""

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

#: What the report calls the states of replica groups; empty: nothing is drawn.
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
    """What a replica group did for a while. Times are Unix seconds."""

    activity: str
    start: float
    end: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RunHistory:
    """A run that was read to its end. Times are Unix seconds."""

    state: RunState
    findings: Sequence[Finding]
    start: float
    end: float
    losses: Mapping[int, float]
    """By step."""
    validation: Mapping[str, Mapping[int, float]]
    """Loss of each validation set, by step."""
    steps: Sequence[tuple[float, int]]
    """Steps committed so far, whenever that number grew."""
    checkpoints: Mapping[str, Sequence[int]]
    lanes: Mapping[int, Sequence[ActivitySpan]]


def read_history(run: RunDir) -> RunHistory:
    notes = _HistoryRecorder()
    with Watcher.for_run(run, Slurm()) as watcher:
        watcher.on_event = notes.record_event
        watcher.poll(final=True)
        state = watcher.state

        start = state.first_event or state.manifest.created
        end = max(start + 1.0, watcher.snapshot().now)
        waits = [(start, "waiting")]  # of a group that was never heard of
        lanes = {replica: activity_spans(notes.changes.get(replica, waits), end) for replica in sorted(state.groups)}
        return RunHistory(
            state=state,
            findings=watcher.findings(),
            start=start,
            end=end,
            losses=notes.losses,
            validation=notes.validation,
            steps=notes.steps,
            checkpoints=_checkpoints_by_location(run),
            lanes=lanes,
        )


def _checkpoints_by_location(run: RunDir) -> dict[str, list[int]]:
    folder = run.checkpoints
    on_disk = [step for step, _ in list_checkpoints(folder)]
    places = {str(folder): on_disk, **copier.uploaded_steps(run)}
    return {place: steps for place, steps in places.items() if steps}


@dataclass(slots=True)
class _HistoryRecorder:
    """What the state of a run does not keep: how everything was before."""

    losses: dict[int, float] = field(default_factory=dict)
    validation: dict[str, dict[int, float]] = field(default_factory=dict)
    steps: list[tuple[float, int]] = field(default_factory=list)
    changes: dict[int, list[tuple[float, str]]] = field(default_factory=dict)

    def record_event(self, state: RunState, event: Event) -> None:
        """Take in an event, after which the run has this state."""
        may_have_changed = state.groups if event.replica is None else [event.replica]
        for replica in may_have_changed:
            doing = _activity_label(state, replica)
            changes = self.changes.setdefault(replica, [])
            if not changes or changes[-1][1] != doing:
                changes.append((event.t, doing))

        newest_step = self.steps[-1][1] if self.steps else 0
        if state.step > newest_step:
            self.steps.append((event.t, state.step))

        if event.kind == "metrics":
            with contextlib.suppress(TypeError, ValueError):  # a user's script may tell anything
                self.losses[int(event.get("step"))] = float(event.get("loss"))
        elif event.kind == "validation":
            losses = self.validation.setdefault(str(event.get("dataset")), {})
            losses[int(event.get("step"))] = float(event.get("loss"))


def _activity_label(state: RunState, replica: int) -> str:
    """What a replica group does now, in the report's words."""
    group = state.group(replica)
    incident = state.unresolved_incident(replica)
    if group.state is GroupState.LOST and incident is not None and incident.is_planned:
        return "waiting"
    if group.state is GroupState.TRAINING and group.latest_attempt.activity == "validation":
        return "validating"
    return STATE_LABELS[group.state]


def activity_spans(changes: Sequence[tuple[float, str]], end: float) -> list[ActivitySpan]:
    """What a replica group did from one change to the next one."""
    changes_and_end = [*changes, (end, "")]
    return [
        ActivitySpan(doing, start, until) for (start, doing), (until, _) in itertools.pairwise(changes_and_end) if doing
    ]
