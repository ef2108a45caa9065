"""Update the state of a run for each event. `apply_event` dispatches to the handlers by event kind.

Events from different nodes can arrive several seconds late. Except for a launch, an event therefore changes a group's
state only if it is not older than the previous change. Events from an earlier attempt only add failure evidence or
report that the attempt was fenced.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple, get_args, get_type_hints

from launcher.common.events.event_types import Event, FencedEvent, LaunchEvent
from launcher.tracking.state.event_handlers import (
    attempt_lifecycle,
    commits,
    quorum_changes,
    run_changes,
    training,
)
from launcher.tracking.state.event_handlers.timeline_updates import update_timeline
from launcher.tracking.state.group_state import GroupStatus
from launcher.tracking.state.incidents import evidence_from_event
from launcher.tracking.state.run_state import RunState

Handler = Callable[..., str | None]
Handlers = Mapping[type[Event], Handler]


def by_event_type(*handlers: Handler) -> Handlers:
    """Index the handlers by the annotation of their ``event`` parameter."""
    by_type = {}
    for handler in handlers:
        annotation = get_type_hints(handler)["event"]
        event_types = get_args(annotation) or [annotation]
        for event_type in event_types:
            by_type[event_type] = handler
    return by_type


#: Each handler returns the text of a notice for the user, or None or an empty string if there is nothing to report.
RUN_HANDLERS = by_event_type(
    # From the lighthouse:
    quorum_changes.on_membership,
    quorum_changes.on_waiting,
    quorum_changes.on_lighthouse_start,
    # From user commands:
    run_changes.on_resize,
    run_changes.on_move,
    run_changes.on_drill,
    run_changes.on_cancel,
    # From any process:
    run_changes.on_report,
    # From the checkpoint uploader:
    run_changes.on_upload_status,
    # From the monitor:
    run_changes.on_finished,
)
#: These handlers also receive the status of the event's replica group.
GROUP_HANDLERS = by_event_type(
    # Attempt lifecycle:
    attempt_lifecycle.on_launch,
    attempt_lifecycle.on_slowdown,
    attempt_lifecycle.on_rank_start,
    attempt_lifecycle.on_model_ready,
    attempt_lifecycle.on_hang,
    attempt_lifecycle.on_blocking_rank,
    attempt_lifecycle.on_leave_request,
    attempt_lifecycle.on_leave,
    attempt_lifecycle.on_training_end,
    attempt_lifecycle.on_exit,
    attempt_lifecycle.on_fenced,
    # Slurm and the guardian:
    attempt_lifecycle.on_requeued,
    attempt_lifecycle.on_task_ended,
    attempt_lifecycle.on_guardian_action,
    attempt_lifecycle.on_node_failure,
    # Training:
    quorum_changes.on_group_quorum,
    training.on_heal,
    training.on_heal_progress,
    quorum_changes.on_drop_out,
    training.on_gathered,
    training.on_busy,
    training.on_local_step,
    commits.on_commit,
    training.on_exchange_error,
    training.on_metrics,
    training.on_batch_schedule,
    training.on_validation,
    training.on_weight_hash,
    training.on_report,
    training.on_checkpoint,
    training.on_checkpoint_loaded,
    training.on_corrupt_state,
    training.on_missed_resume,
    training.on_incomplete_save,
    # GPUs:
    training.on_gpu_sample,
    training.on_xid,
)


class MonitorNotice(NamedTuple):
    """A message for the user with its Unix time, which `launcher monitor` prints as one line."""

    t: float
    text: str


def apply_event(
    state: RunState, event: Event, run_handlers: Handlers = RUN_HANDLERS, group_handlers: Handlers = GROUP_HANDLERS
) -> list[MonitorNotice]:
    """Apply one event, and return any notice."""
    state.first_event = min(event.t, state.first_event or event.t)
    state.last_event = max(event.t, state.last_event)

    if handler := run_handlers.get(type(event)):
        text = handler(state, event)
    elif event.replica is not None:
        text = _apply_to_group(state, state.get_or_add_group(event.replica), event, group_handlers)
    else:
        text = None
    update_timeline(state, event)
    return [MonitorNotice(event.t, text)] if text else []


def _apply_to_group(state: RunState, group: GroupStatus, event: Event, handlers: Handlers) -> str | None:
    """Record an event's failure evidence, and call its handler."""
    is_new_attempt = (event.attempt or 0) > group.attempt
    if is_new_attempt and not isinstance(event, LaunchEvent):
        # The launch event was lost to a full disk.
        attempt_lifecycle.on_launch(state, group, LaunchEvent(t=event.t, attempt=event.attempt, host=event.host))

    if event.attempt == group.attempt:
        group.latest_attempt.last_event = max(event.t, group.latest_attempt.last_event)
    is_outdated = group.is_stale_event(event)
    if evidence := evidence_from_event(event):
        state.attribute_evidence(group, evidence, is_outdated=is_outdated)

    handler = handlers.get(type(event))
    if handler is None or (is_outdated and not isinstance(event, FencedEvent)):
        return None
    return handler(state, group, event)
