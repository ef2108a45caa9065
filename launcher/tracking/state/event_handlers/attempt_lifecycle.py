"""Handle the events of an attempt from launch to exit, and the subsequent actions of Slurm and the guardian."""

from __future__ import annotations

from launcher.common.errors import LAUNCHER
from launcher.common.events.event_types import (
    ActionEvent,
    EndEvent,
    ExitEvent,
    FencedEvent,
    HangEvent,
    HeldUpEvent,
    LaunchEvent,
    LeaveEvent,
    LeavingEvent,
    NodeEvent,
    QueuedEvent,
    ReadyEvent,
    SlowdownEvent,
    StartEvent,
    TaskEndedEvent,
    TaskStoppedEvent,
)
from launcher.common.protocol.exit_causes import MOVES, TIME_IS_UP, WRONG_RESULTS, Cause, ExitInfo, Next
from launcher.slurm.slurm_records import UNEVALUATED_REASONS
from launcher.tracking.state.avoided_nodes import AvoidedNode
from launcher.tracking.state.culprits import Culprit
from launcher.tracking.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.tracking.state.guardian_actions import ACTIONS
from launcher.tracking.state.incidents import Evidence, EvidenceWeight, Incident
from launcher.tracking.state.run_state import RunState

# -- Startup ---------------------------------------------------------------------------------


def on_launch(state: RunState, group: GroupStatus, event: LaunchEvent) -> str:
    """Start a new attempt, and open an incident if the previous one failed."""
    incident = state.unresolved_incident(group.replica)
    failed_before_quorum = group.attempt and group.latest_attempt.evidence and group.state is not GroupState.DONE
    # A surplus group did not fail; it released its nodes for other jobs.
    if incident is None and failed_before_quorum and not state.is_surplus(group):
        incident = state.record_group_loss(group, event.t)

    state.goodput.launched_at = min(state.goodput.launched_at, event.t)
    attempt = 1 if event.attempt is None else event.attempt
    default_nodes = group.nodes if group.latest_attempt.restarts_in_place else [event.host]
    nodes = event.nodes or default_nodes
    group.start_attempt(attempt, tuple(nodes), event.t, event.task)
    if incident is not None:
        incident.started_at = event.t
        incident.startup_phases = group.latest_attempt.startup_phases
    return f"{group.name} launched (attempt {attempt}) on {', '.join(nodes)}"


def on_slowdown(state: RunState, group: GroupStatus, event: SlowdownEvent) -> None:
    group.latest_attempt.slowdowns[event.what] = event.reason


def on_rank_start(state: RunState, group: GroupStatus, event: StartEvent) -> None:
    state.weights.ranks = max(state.weights.ranks, event.rank + 1)
    group.latest_attempt.record_startup_phase("imports", event.t)


def on_model_ready(state: RunState, group: GroupStatus, event: ReadyEvent) -> None:
    group.latest_attempt.record_startup_phase("model", event.t)
    group.latest_attempt.ready_at = event.t


# -- Hangs -----------------------------------------------------------------------------------


def on_hang(state: RunState, group: GroupStatus, event: HangEvent) -> str:
    return f"{group.name} hung: {event.text}"


def on_blocking_rank(state: RunState, group: GroupStatus, event: HeldUpEvent) -> str:
    """Record or clear the rank that the group is waiting for."""
    if text := event.text:
        group.latest_attempt.blocking_rank = Culprit.from_event(event)
    else:
        group.latest_attempt.blocking_rank = None
        text = "no longer waiting on a slow or hung rank"
    return f"{group.name}: {text}"


# -- Exit ------------------------------------------------------------------------------------


def on_leave_request(state: RunState, group: GroupStatus, event: LeavingEvent) -> None:
    group.latest_attempt.leaves_as_planned = event.why in (TIME_IS_UP, MOVES)


def on_leave(state: RunState, group: GroupStatus, event: LeaveEvent) -> None:
    group.latest_attempt.has_left = True


def on_training_end(state: RunState, group: GroupStatus, event: EndEvent) -> None:
    """Record a clean end. A group with a launcher is not DONE until its exit event."""
    group.latest_attempt.ended_cleanly = True
    if not group.attempt:
        group.set_state(GroupState.DONE, event.t)


def on_exit(state: RunState, group: GroupStatus, event: ExitEvent) -> str:
    """Mark the group DONE or LOST after its attempt exited."""
    next_action = event.next
    group.latest_attempt.has_ended = True
    group.latest_attempt.restarts_in_place = next_action == Next.HERE.value
    if next_action == Next.ELSEWHERE.value:
        _record_own_requeue(state, group, event.t + event.pause)
    group.latest_attempt.fatal_error = _describe_failure(group, event) if next_action == Next.NEVER.value else ""

    if event.code == 0 or state.cancelled or state.is_surplus(group):
        return _record_expected_exit(state, group, event)
    return _record_failure(state, group, event)


def _record_own_requeue(state: RunState, group: GroupStatus, t: float) -> None:
    """Keep a requeue by the launcher or the guardian from being attributed to a user."""
    group.requeue_requested_at = t
    # Slurm's message has a timestamp in whole seconds, so it can precede the kit's event.
    group.latest_attempt.evidence = _without_requeues(group.latest_attempt.evidence)
    if incident := state.unresolved_incident(group.replica):
        incident.evidence = _without_requeues(incident.evidence)


def _without_requeues(evidence: list[Evidence]) -> list[Evidence]:
    return [item for item in evidence if item.cause is not Cause.REQUEUED]


def _record_expected_exit(state: RunState, group: GroupStatus, event: ExitEvent) -> str:
    """Mark a group that finished or left as DONE."""
    if event.finished:  # The events of the last steps may have been lost to a full disk.
        group.step = max(group.step, state.last_step or 0)
        state.step = max(state.step, group.step)
    if event.code == 0:
        group.latest_attempt.ended_cleanly = True
    if event.code != 0 or event.cause == Cause.CANCELLED.name:
        group.latest_attempt.has_left = True
    group.set_state(GroupState.DONE, event.t)

    if group.latest_attempt.fatal_error:
        return group.latest_attempt.fatal_error
    verb = "left" if group.latest_attempt.has_left else "finished"
    text = f"{group.name} (attempt {group.attempt}) {verb} at {state.step_unit} {group.step}"
    if event.problem:
        text += f". WARNING: after its script finished, {event.problem}"
    return text


def _record_failure(state: RunState, group: GroupStatus, event: ExitEvent) -> str:
    """Mark the group LOST, and open an incident if it was active or leaving."""
    if group.replica in state.active_replicas or group.latest_attempt.has_left:
        state.record_group_loss(group, event.t)
    incident = state.unresolved_incident(group.replica)
    if incident is not None:
        incident.ended_at = incident.ended_at or event.t
        incident.host = event.node or incident.host

    _attribute_failure(state, group, event, incident)
    group.latest_attempt.ended_cleanly = False
    group.latest_attempt.has_left = False
    group.set_state(GroupState.LOST, event.t)
    state.clear_quorum_if_all_lost(event.t)

    exit_info = ExitInfo.from_event(event.fields)
    previous_error, previous_count = state.repeated_error
    is_repeated = exit_info.is_mistake and exit_info.error == previous_error
    count = previous_count + 1 if is_repeated else 1
    state.repeated_error = exit_info.error, count
    return _describe_failure(group, event, count)


def _attribute_failure(state: RunState, group: GroupStatus, event: ExitEvent, incident: Incident | None) -> None:
    """Count a failed exit against the step or node that may have caused it."""
    node = event.node or group.host
    is_drill = incident is not None and incident.is_drill and node in incident.nodes
    exit_info = ExitInfo.from_event(event.fields)
    is_requeued = event.next == Next.ELSEWHERE.value
    if is_requeued and event.code == 1:
        group.own_requeues += 1

    if exit_info.cause is Cause.UNFIT_NODE:
        if exit_info.error == WRONG_RESULTS and not is_drill:
            state.nodes.avoided[node] = AvoidedNode(event.t, has_wrong_results=True)
        else:
            state.nodes.avoid_after_failure(node, event.t)
        if not is_drill:
            state.nodes.record_failure(node, group, event.t, str(event.reason), is_certain=False)
    elif event.code == 1:
        state.failures_since_progress.setdefault(group.replica, []).append(_exit_reason(event))
        group.latest_error = event.error
        has_reached_node = exit_info.cause is not Cause.UNKNOWN  # Slurm may have rejected the step.
        if needed := event.needs_nodes:  # The checkpoint caused the failure, not the node.
            group.required_nodes = needed
        elif is_requeued and exit_info.cause is Cause.DIVERGES:  # The GPU may be in any node, or not at fault at all.
            for suspect in group.nodes:
                state.nodes.avoid_after_failure(suspect, event.t)
        elif is_requeued and has_reached_node and not is_drill:
            state.nodes.avoid_after_failure(node, event.t)
            if _implicates_node(state, group):
                state.nodes.record_failure(node, group, event.t, f"{event.why}: {event.reason}", is_certain=False)


def _implicates_node(state: RunState, group: GroupStatus) -> bool:
    """Return True if other groups keep training, or if the run has no torchft and therefore no other groups."""
    others = [state.get_or_add_group(replica) for replica in state.quorum.members if replica != group.replica]
    return any(other.state in IN_QUORUM for other in others) or not state.manifest.uses_torchft


def _describe_failure(group: GroupStatus, event: ExitEvent, occurrences: int = 1) -> str:
    where = event.node or ", ".join(group.nodes)
    reason = _exit_reason(event).removeprefix("was ")  # The stored reason may be "was stopped by SIGTERM".
    if occurrences > 1:
        reason = f"the same error ({occurrences} times so far)"
    text = f"{group.name} (attempt {group.attempt}) on {where} exited: {reason}"
    if event.next:
        text += f"; {event.next}"
        if event.why is not None:
            text += f" ({event.why})"
    return text


def _exit_reason(event: ExitEvent) -> str:
    output = event.output
    return f"{event.reason}; full output: {output}" if output else str(event.reason)


def on_fenced(state: RunState, group: GroupStatus, event: FencedEvent) -> str:
    """Report that an earlier attempt detected its successor and exited."""
    old = f"its stale instance (attempt {event.attempt}) on {event.host}"
    return f"{group.name}: {old} was fenced"


# -- Slurm and the guardian ------------------------------------------------------------------


def on_requeued(state: RunState, group: GroupStatus, event: QueuedEvent) -> str | None:
    """Record that Slurm requeued the group, and report that once per attempt."""
    if group.state is GroupState.DONE or event.t < group.latest_attempt.launched_at:
        return None

    is_new = not group.latest_attempt.was_requeued
    group.latest_attempt.was_requeued = True
    if group.replica in state.active_replicas and not group.latest_attempt.has_left:
        state.record_group_loss(group, event.t)
    if incident := state.unresolved_incident(group.replica):
        incident.requeued_at = incident.requeued_at or event.t
    group.set_state(GroupState.REQUEUED, event.t)
    state.clear_quorum_if_all_lost(event.t)
    if not is_new:
        return None
    if event.reason in UNEVALUATED_REASONS:
        return f"{group.name} requeued by Slurm, waiting for the scheduler"
    return f"{group.name} requeued by Slurm, waiting ({event.reason})"


def on_task_ended(state: RunState, group: GroupStatus, event: TaskEndedEvent | TaskStoppedEvent) -> None:
    """Record how the group's task ended, which Slurm's status shows only for a while."""
    attempt = group.latest_attempt
    if event.t < attempt.launched_at:
        return
    if isinstance(event, TaskStoppedEvent):
        attempt.was_task_stopped = True
        attempt.was_task_cancelled |= event.cancelled
    else:
        attempt.ended_before_array = True


def on_node_failure(state: RunState, group: GroupStatus, event: NodeEvent) -> None:
    """Attribute the group's open incident to a node that is down."""
    if incident := state.unresolved_incident(group.replica):
        incident.host = incident.host or event.host
        incident.is_drill |= event.drill


def on_guardian_action(state: RunState, group: GroupStatus, event: ActionEvent) -> str | None:
    """Record and report a guardian action once.

    Events repeat because the guardian applies its own event immediately and later reads it from the file.
    """
    action = event.action
    if event.t <= group.latest_attempt.action_times.get(action, 0.0):
        return None
    group.latest_attempt.action_times[action] = event.t

    if action == "restart":
        group.latest_attempt.restart_ordered_at = min(event.t, group.latest_attempt.restart_pending_since)
    if action == "requeue":
        _count_requeue(group, event.t)
        _record_own_requeue(state, group, event.t)
        _blame_lost_launcher(state, group)
    if action in ("requeue", "cancel", "move"):
        for node in event.exclude:
            state.nodes.avoid_after_failure(node, event.t)
    if action == "start_now":
        group.excluded_nodes = event.exclude
    if action in ("submit", "renew", "replace"):
        _record_replacement(group, event)
    if action == "probe":
        _record_failed_probe(state, group, event)
    if not ACTIONS[action].log_text:
        return None
    text = f"guardian: {group.name} {ACTIONS[action].log_text} ({event.why})"
    if action in ("renew", "replace"):
        manifest = state.manifest
        text += (
            f". `scancel {manifest.array_job_id}` and --dependency do not cover its new job ID: stop the run with "
            f"`{LAUNCHER} cancel {manifest.cli_argument}`"
        )
    return text


def _count_requeue(group: GroupStatus, t: float) -> None:
    has_launched = group.state not in (GroupState.PENDING, GroupState.REQUEUED)
    if has_launched:
        group.requeues += 1
    else:
        group.latest_attempt.failed_starts.append(t)


def _blame_lost_launcher(state: RunState, group: GroupStatus) -> None:
    """Attribute a loss to the launcher's node if the launcher reported no exit."""
    incident = state.unresolved_incident(group.replica)
    if incident is not None and not group.latest_attempt.has_ended:
        incident.host = incident.host or group.host


def _record_failed_probe(state: RunState, group: GroupStatus, event: ActionEvent) -> None:
    """Blame the node that the group's launcher has named, or else the launcher's own node."""
    node = event.exclude[0] if event.exclude else group.host
    group.latest_attempt.silent_node = node
    group.latest_attempt.lacks_only_lighthouse = event.cause == Cause.LIGHTHOUSE_LOST.name
    if incident := state.unresolved_incident(group.replica):
        if event.exclude or not incident.host:
            incident.host = node
        if event.exclude:  # The ranks on the other nodes hung because of that node.
            incident.evidence = [item for item in incident.evidence if item.cause is not Cause.HANG]
        incident.add_evidence(Evidence(event.t, EvidenceWeight.OBSERVED, Cause.NODE_UNREACHABLE, str(event.why)))


def _record_replacement(group: GroupStatus, event: ActionEvent) -> None:
    """Record the request for a new task, or its confirmation."""
    group.excluded_nodes = sorted({*group.excluded_nodes, *event.exclude})
    if event.action == "submit":
        group.replacement_requested_at = max(group.replacement_requested_at, event.t)
    else:
        group.replaced_at = max(group.replaced_at, event.t)
