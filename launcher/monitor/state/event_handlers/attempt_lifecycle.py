"""A start of a replica group, from its launch to its end, and what the guardian or Slurm does then."""

from __future__ import annotations

from launcher.common.events import Event
from launcher.common.exit_causes import Cause, ExitInfo, Next
from launcher.monitor.state.culprits import Culprit
from launcher.monitor.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.monitor.state.guardian_actions import ACTIONS
from launcher.monitor.state.incidents import Evidence, EvidenceWeight
from launcher.monitor.state.run_state import RunState

# -- the start -------------------------------------------------------------------------------


def on_launch(state: RunState, group: GroupStatus, event: Event) -> str:
    """Its launcher starts the group on its nodes. (Any event of a new start shows that, too.)"""
    incident = state.unresolved_incident(group.replica)
    failed_before_quorum = group.attempt and group.latest_attempt.evidence and group.state is not GroupState.DONE
    if incident is None and failed_before_quorum and not state.is_surplus(group):  # else it has made room for others
        incident = state.record_group_loss(group, event.t)

    attempt = event.get("attempt", 1)
    nodes = event.get("nodes") or (group.nodes if group.latest_attempt.restarts_in_place else [event.get("host", "")])
    group.start_attempt(attempt, tuple(nodes), event.t)
    if incident is not None:
        incident.started_at = event.t
        incident.startup_phases = group.latest_attempt.startup_phases
    return f"{group.name} launched (attempt {attempt}) on {', '.join(nodes)}"


def on_rank_start(state: RunState, group: GroupStatus, event: Event) -> None:
    state.weights.ranks = max(state.weights.ranks, event.get("rank", 0) + 1)
    group.latest_attempt.record_startup_phase("imports", event.t)


def on_model_ready(state: RunState, group: GroupStatus, event: Event) -> None:
    group.latest_attempt.record_startup_phase("model", event.t)


# -- hangs -----------------------------------------------------------------------------------


def on_hang(state: RunState, group: GroupStatus, event: Event) -> str:
    """Its launcher has asked all ranks what they do, before it ends them."""
    return f"{group.name} hung: {event.get('text')}"


def on_blocking_rank(state: RunState, group: GroupStatus, event: Event) -> str:
    """All its ranks wait for one, or, without a text, do not any more."""
    if text := event.get("text"):
        group.latest_attempt.blocking_rank = Culprit.from_event(event)
    else:
        group.latest_attempt.blocking_rank = None
        text = "its ranks do not wait for one of them any more"
    return f"{group.name}: {text}"


# -- the end ---------------------------------------------------------------------------------


def on_leave(state: RunState, group: GroupStatus, event: Event) -> None:
    group.latest_attempt.has_left = True


def on_training_end(state: RunState, group: GroupStatus, event: Event) -> None:
    """A rank has trained to the last step. The exit of its launcher has the last word, if there is one."""
    group.latest_attempt.ended_cleanly = True
    if not group.attempt:
        group.set_state(GroupState.DONE, event.t)


def on_exit(state: RunState, group: GroupStatus, event: Event) -> str:
    follows = event.get("next")
    group.latest_attempt.has_ended = True
    group.latest_attempt.restarts_in_place = follows == Next.HERE.value
    if follows == Next.ELSEWHERE.value:
        group.requeue_requested_at = event.t
        group.vacated_nodes |= dict.fromkeys(state.nodes_to_leave(group), event.t)
        # Its launcher has asked for the requeue, and no person.
        group.latest_attempt.evidence = [
            sign for sign in group.latest_attempt.evidence if sign.cause is not Cause.REQUEUED
        ]
    group.latest_attempt.fatal_error = _describe_failure(group, event) if follows == Next.NEVER.value else ""

    if event.get("code") == 0 or state.cancelled or state.is_surplus(group):
        return _record_expected_exit(state, group, event)
    return _record_failure(state, group, event)


def _record_expected_exit(state: RunState, group: GroupStatus, event: Event) -> str:
    """A start has finished, or the run goes on without it: it was on an idle node, for example."""
    if event.get("finished"):  # on a full disk, the events of its last steps were lost
        group.step = max(group.step, state.last_step or 0)
        state.step = max(state.step, group.step)
    if event.get("code") == 0:
        group.latest_attempt.ended_cleanly = True
    if event.get("code") != 0 or event.get("cause") == Cause.CANCELLED.name:
        group.latest_attempt.has_left = True
    group.set_state(GroupState.DONE, event.t)
    how = f"{'left' if group.latest_attempt.has_left else 'finished'} at {state.step_unit} {group.step}"
    but = f". WARNING: after the end of its script, {problem}" if (problem := event.get("problem")) else ""
    return group.latest_attempt.fatal_error or f"{group.name} (attempt {group.attempt}) {how}{but}"


def _record_failure(state: RunState, group: GroupStatus, event: Event) -> str:
    """A start has failed: that is a loss, if the group had come to a quorum. Its node may be to blame."""
    if group.replica in state.active_replicas or group.latest_attempt.has_left:
        state.record_group_loss(group, event.t)
    incident = state.unresolved_incident(group.replica)
    if incident is not None:
        incident.ended_at = incident.ended_at or event.t
        incident.host = event.get("node") or incident.host

    node = event.get("node") or group.host
    is_drill = incident is not None and incident.is_drill and node in incident.nodes
    if ExitInfo.from_event(event.fields).cause is Cause.UNFIT_NODE:
        state.avoided_nodes[node] = event.t
        if not is_drill:
            state.record_node_failure(node, group, event.t, str(event.get("reason")), is_certain=False)
    elif event.get("code") == 1:
        state.failures_since_progress.setdefault(group.replica, []).append(_exit_reason(event))
        # If no other group trains, a failure says nothing about the node. Of a command that trains alone, only another
        # node can tell.
        others = [state.group(replica) for replica in state.members if replica != group.replica]
        may_be_its_node = any(other.state in IN_QUORUM for other in others) or not state.manifest.uses_torchft
        if needed := event.get("needs_nodes"):  # its checkpoint is to blame
            group.required_nodes = needed
        elif event.get("next") == Next.ELSEWHERE.value and may_be_its_node and not is_drill:
            group.vacated_nodes[node] = event.t
            state.record_node_failure(
                node, group, event.t, f"{event.get('why')}: {event.get('reason')}", is_certain=False
            )

    group.latest_attempt.ended_cleanly = False
    group.latest_attempt.has_left = False
    group.set_state(GroupState.LOST, event.t)
    state.clear_quorum_if_all_lost(event.t)

    return _describe_failure(group, event)


def _describe_failure(group: GroupStatus, event: Event) -> str:
    """Where and why the start has failed, where its whole output is, and what follows."""
    where = event.get("node") or ", ".join(group.nodes)
    text = f"{group.name} (attempt {group.attempt}) on {where} ended: {_exit_reason(event)}"
    if follows := event.get("next"):
        text += f"; {follows}"
        if (why := event.get("why")) is not None:
            text += f" ({why})"
    return text


def _exit_reason(event: Event) -> str:
    output = event.get("output")
    return f"{event.get('reason')}; full output: {output}" if output else str(event.get("reason"))


def on_fenced(state: RunState, group: GroupStatus, event: Event) -> str:
    """An old copy of the group has seen that a newer one runs, and has ended."""
    old = f"its old copy (attempt {event.get('attempt')}) on {event.get('host')}"
    return f"{group.name}: {old} was fenced"


# -- Slurm and the guardian ------------------------------------------------------------------


def on_requeued(state: RunState, group: GroupStatus, event: Event) -> str | None:
    if group.state is GroupState.DONE or event.t < group.latest_attempt.launched_at:
        return None

    is_news = group.state is not GroupState.REQUEUED
    if group.replica in state.active_replicas and not group.latest_attempt.has_left:
        state.record_group_loss(group, event.t)
    if incident := state.unresolved_incident(group.replica):
        incident.requeued_at = incident.requeued_at or event.t
    group.set_state(GroupState.REQUEUED, event.t)
    state.clear_quorum_if_all_lost(event.t)
    return f"{group.name} requeued by Slurm, waiting ({event.get('reason')})" if is_news else None


def on_node_failure(state: RunState, group: GroupStatus, event: Event) -> None:
    """Slurm says which of its nodes is down, and so to blame for a loss."""
    if incident := state.unresolved_incident(group.replica):
        incident.host = incident.host or event.get("host")


def on_guardian_action(state: RunState, group: GroupStatus, event: Event) -> str | None:
    """The guardian has done something. (It knows that before it is read in the file.)"""
    action = event.get("action")
    if event.t <= group.latest_attempt.action_times.get(action, 0.0):
        return None
    group.latest_attempt.action_times[action] = event.t

    if action == "restart":
        group.latest_attempt.restart_ordered_at = min(event.t, group.latest_attempt.restart_pending_since)
    if action == "requeue":
        group.requeues += 1
        group.requeue_requested_at = event.t
        state.avoided_nodes |= dict.fromkeys(event.get("exclude", ()), event.t)
    if action == "start_now":
        group.excluded_nodes = event.get("exclude", ())
    if action in ("renew", "replace"):
        group.was_replaced = True
        group.excluded_nodes = sorted({*group.excluded_nodes, *event.get("exclude", ())})
    if action == "probe" and (incident := state.unresolved_incident(group.replica)):
        incident.host = incident.host or group.host
        incident.add_evidence(Evidence(event.t, EvidenceWeight.SEEN, Cause.NODE_UNREACHABLE, str(event.get("why"))))
    return f"guardian: {group.name} {ACTIONS[action].log_text} ({event.get('why')})"
