"""Extend a run's `Timeline` after each event."""

from __future__ import annotations

import contextlib

from launcher.common.events.event_types import Event, MetricsEvent, ValidationEvent
from launcher.tracking.state.goodput import HANG_SECONDS, TimeLoss
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.timeline import Curve, Timeline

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


def update_timeline(state: RunState, event: Event) -> None:
    """Record the effects of an event that was just applied to ``state``."""
    _record_activities(state, event)
    _record_progress(state, event.t)
    _record_losses(state.timeline, event)


def _record_activities(state: RunState, event: Event) -> None:
    may_have_changed = state.groups if event.replica is None else [event.replica]
    for replica in may_have_changed:
        activity = _activity_label(state, replica)
        changes = state.timeline.activities.setdefault(replica, [])
        if not changes or changes[-1][1] != activity:
            changes.append((event.t, activity))


def _activity_label(state: RunState, replica: int) -> str:
    group = state.group(replica)
    incident = state.unresolved_incident(replica)
    label = STATE_LABELS[group.state]
    if incident is not None and label in ("lost", "waiting", "training"):  # The outage lasts until the group's commit.
        return "waiting" if incident.is_planned else "lost"
    if group.state is GroupState.TRAINING and group.latest_attempt.activity == "validation":
        return "validating"
    return label


def _record_progress(state: RunState, t: float) -> None:
    """Record a new or repeated step, and any stall that it ends."""
    timeline = state.timeline
    detection_seconds = state.goodput.lost[TimeLoss.DETECTION]
    stalled_seconds = detection_seconds - timeline.detection_seconds
    if stalled_seconds > HANG_SECONDS:
        timeline.stalls.append((timeline.last_commit, timeline.last_commit + stalled_seconds))
    timeline.last_commit = state.goodput.last_commit or 0.0
    timeline.detection_seconds = detection_seconds

    is_repeating = state.goodput.latest_step < state.goodput.highest_step
    step = state.goodput.latest_step if is_repeating else state.step
    if step < timeline.step or not timeline.step_times:
        timeline.step_times.append(Curve())
    if step != timeline.step:
        timeline.step = step
        timeline.step_times[-1].add(step, t)


def _record_losses(timeline: Timeline, event: Event) -> None:
    if isinstance(event, MetricsEvent) and event.loss is not None:
        with contextlib.suppress(TypeError, ValueError):  # A user's script can report arbitrary values.
            timeline.losses.add(int(event.step), float(event.loss))
            if event.grad_norm is not None:
                timeline.gradient_norms.add(int(event.step), float(event.grad_norm))
            if event.lr is not None:
                timeline.learning_rates.add(int(event.step), float(event.lr))
    elif isinstance(event, ValidationEvent):
        timeline.validation.setdefault(str(event.dataset), Curve()).add(int(event.step), float(event.loss))
