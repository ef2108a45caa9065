"""What a person does with the whole run."""

from __future__ import annotations

from launcher.common.events import Event
from launcher.monitor.state.group_state import GroupState
from launcher.monitor.state.run_state import RunState


def on_resize(state: RunState, event: Event) -> str:
    state.past_participation = state.participation_seconds(event.t)
    state.quorum_since = event.t if state.members else None
    size_before = state.size
    state.group_size = event.get("replicas")

    for replica in range(state.group_size):
        state.group(replica).readmit(event.t)
    for group in filter(state.is_surplus, state.groups.values()):
        group.latest_attempt.has_left = True
        group.latest_attempt.ended_cleanly = True
        if group.replica in state.members:
            continue  # it says itself when it has left
        group.set_state(GroupState.DONE, event.t)
        if incident := state.unresolved_incident(group.replica):
            incident.recovered_at = event.t
            incident.recovered_at_step = state.step
            incident.is_removed = True
    return f"the run is resized from {size_before} to {state.size} replica groups"


def on_move(state: RunState, event: Event) -> str:
    nodes = event.get("nodes")
    state.avoided_nodes |= dict.fromkeys(nodes, event.t)
    return f"replica groups are to leave {', '.join(nodes)}"


def on_drill(state: RunState, event: Event) -> str:
    if event.get("loses", True):  # events of version 1.1 do not say it
        state.pending_drills.add(event.replica)
    else:
        state.pending_drills.discard(event.replica)
    who = "the lighthouse" if event.replica is None else f"replica {event.replica}"
    return f"drill on {who}: {event.get('does')}"


def on_cancel(state: RunState, event: Event) -> str:
    state.cancelled = True
    who = f" by {event.get('by')}" if event.get("by") else ""
    return f"the run is cancelled{who} at {state.step_unit} {state.step}"


def on_checkpoint_hook_failure(state: RunState, event: Event) -> str:
    """The user's own, after a checkpoint."""
    return str(event.get("problem"))


def on_alert_hook_status(state: RunState, event: Event) -> None:
    """The user's command for alerts begins to fail, or works again."""
    state.alert_problem = event.get("problem")


def on_finished(state: RunState, event: Event) -> str:
    """The run has trained to its last step, and some of the events of its end are missing."""
    state.step = max(state.step, state.last_step or 0)
    for group in state.groups.values():
        group.step = max(group.step, state.step)
        group.latest_attempt.ended_cleanly = True
        group.set_state(GroupState.DONE, event.t)
    return "the run has finished. (Events of its end are missing: their files were removed)"


def on_upload_status(state: RunState, event: Event) -> None:
    """Of a checkpoint, to object storage."""
    state.uploads.record_upload_event(state.manifest, event)
