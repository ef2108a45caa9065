"""Handle events that concern the whole run: user commands, hook failures and checkpoint uploads."""

from __future__ import annotations

from launcher.common.events.event_types import (
    CancelEvent,
    CopiedEvent,
    CopyingEvent,
    DrillEvent,
    FinishedEvent,
    MoveEvent,
    ResizeEvent,
)
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.reports import RunReport
from launcher.tracking.state.run_state import RunState


def on_resize(state: RunState, event: ResizeEvent) -> str:
    """Apply a new number of replica groups."""
    state.quorum.settle_participation(event.t, state.size)
    state.quorum.since = event.t if state.quorum.members else None
    size_before = state.size
    state.target_group_count = event.replicas

    for replica in range(state.target_group_count):
        state.get_or_add_group(replica).readmit(event.t)
    for group in filter(state.is_surplus, state.groups.values()):
        group.was_removed = True
        group.latest_attempt.has_left = True
        group.latest_attempt.ended_cleanly = True
        if group.replica in state.quorum.members:
            continue  # The group will report its own exit.
        group.set_state(GroupState.DONE, event.t)
        if incident := state.unresolved_incident(group.replica):
            incident.recovered_at = event.t
            incident.recovered_at_step = state.step
            incident.is_removed = True
    return f"the run was resized from {size_before} to {state.size} replica groups"


def on_move(state: RunState, event: MoveEvent) -> str:
    nodes = event.nodes
    for node in nodes:
        state.nodes.vacate(node, event.t)
    return f"replica groups were asked to leave {', '.join(nodes)}"


def on_drill(state: RunState, event: DrillEvent) -> str:
    """Record whether an injected fault will cause its target's next failure."""
    incident = state.unresolved_incident(event.replica)
    if event.loses and incident is not None and incident.opened_at >= event.t:
        incident.is_drill = True  # Slurm reported the loss before this event was read.
    elif event.loses:
        state.pending_drills.add(event.replica)
    else:
        state.pending_drills.discard(event.replica)
    who = "the lighthouse" if event.replica is None else f"replica {event.replica}"
    return f"drill on {who}: {event.does}"


def on_cancel(state: RunState, event: CancelEvent) -> str:
    state.cancelled = True
    who = f" by {event.by}" if event.by else ""
    return f"the run was cancelled{who} at {state.step_unit} {state.step}"


def on_finished(state: RunState, event: FinishedEvent) -> str:
    """Mark all groups as DONE when a finished run's final events are missing."""
    state.step = max(state.step, state.last_step or 0)
    for group in state.groups.values():
        group.step = max(group.step, state.step)
        group.latest_attempt.ended_cleanly = True
        group.set_state(GroupState.DONE, event.t)
    return "the run has finished (its final events are missing because their files were removed)"


def on_upload_status(state: RunState, event: CopyingEvent | CopiedEvent) -> None:
    state.checkpoints.uploads.record_upload_event(state.manifest, event)


def on_report(state: RunState, event: RunReport) -> str | None:
    return state.reports.record(event)
