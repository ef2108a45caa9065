"""A start of a replica group, from its launch to its end, and what the guardian or Slurm does then."""

from __future__ import annotations

from launcher.common.endings import Cause, Ending, Next
from launcher.common.events import Event
from launcher.monitor.state.culprits import Culprit
from launcher.monitor.state.group_state import IN_QUORUM, Group, GroupState
from launcher.monitor.state.guardian_actions import ACTIONS
from launcher.monitor.state.incidents import Sign, Weight
from launcher.monitor.state.run_state import RunState

# -- the start -------------------------------------------------------------------------------


def launched(state: RunState, group: Group, event: Event) -> str:
    """Its launcher starts the group on its nodes. (Any event of a new start shows that, too.)"""
    incident = state.open_incident(group.replica)
    failed_before_quorum = group.attempt and group.start.signs and group.state is not GroupState.DONE
    if incident is None and failed_before_quorum and not state.is_surplus(group):  # else it has made room for others
        incident = state.lose(group, event.t)

    attempt = event.get("attempt", 1)
    nodes = event.get("nodes") or (group.nodes if group.start.restarts_in_place else [event.get("host", "")])
    group.start_again(attempt, tuple(nodes), event.t)
    if incident is not None:
        incident.started_at = event.t
        incident.boot = group.start.boot
    return f"{group.name} launched (attempt {attempt}) on {', '.join(nodes)}"


def imports_done(state: RunState, group: Group, event: Event) -> None:
    state.weights.ranks = max(state.weights.ranks, event.get("rank", 0) + 1)
    group.start.reached("imports", event.t)


def model_built(state: RunState, group: Group, event: Event) -> None:
    group.start.reached("model", event.t)


# -- hangs -----------------------------------------------------------------------------------


def hung(state: RunState, group: Group, event: Event) -> str:
    """Its launcher has asked all ranks what they do, before it ends them."""
    return f"{group.name} hung: {event.get('text')}"


def held_up(state: RunState, group: Group, event: Event) -> str:
    """All its ranks wait for one, or, without a text, do not any more."""
    if text := event.get("text"):
        group.start.held_up = Culprit.of_event(event)
    else:
        group.start.held_up = None
        text = "its ranks do not wait for one of them any more"
    return f"{group.name}: {text}"


# -- the end ---------------------------------------------------------------------------------


def left(state: RunState, group: Group, event: Event) -> None:
    group.start.has_left = True


def trained_to_the_end(state: RunState, group: Group, event: Event) -> None:
    """A rank has trained to the last step. The exit of its launcher has the last word, if there is one."""
    group.start.ended_well = True
    if not group.attempt:
        group.enter(GroupState.DONE, event.t)


def ended(state: RunState, group: Group, event: Event) -> str:
    follows = event.get("next")
    group.start.has_ended = True
    group.start.restarts_in_place = follows == Next.HERE.value
    if follows == Next.ELSEWHERE.value:
        group.requeue_asked_at = event.t
        group.left_nodes |= dict.fromkeys(state.nodes_to_leave(group), event.t)
        # Its launcher has asked for the requeue, and no person.
        group.start.signs = [sign for sign in group.start.signs if sign.cause is not Cause.REQUEUED]
    group.start.failure = _failure_in_words(group, event) if follows == Next.NEVER.value else ""

    if event.get("code") == 0 or state.cancelled or state.is_surplus(group):
        return _end_without_loss(state, group, event)
    return _fail(state, group, event)


def _end_without_loss(state: RunState, group: Group, event: Event) -> str:
    """A start has finished, or the run goes on without it: it was on an idle node, for example."""
    if event.get("finished"):  # on a full disk, the events of its last steps were lost
        group.step = max(group.step, state.last_step or 0)
        state.step = max(state.step, group.step)
    if event.get("code") == 0:
        group.start.ended_well = True
    if event.get("code") != 0 or event.get("cause") == Cause.CANCELLED.name:
        group.start.has_left = True
    group.enter(GroupState.DONE, event.t)
    how = f"{'left' if group.start.has_left else 'finished'} at {state.counted} {group.step}"
    but = f". WARNING: after the end of its script, {problem}" if (problem := event.get("problem")) else ""
    return group.start.failure or f"{group.name} (attempt {group.attempt}) {how}{but}"


def _fail(state: RunState, group: Group, event: Event) -> str:
    """A start has failed: that is a loss, if the group had come to a quorum. Its node may be to blame."""
    if group.replica in state.present or group.start.has_left:
        state.lose(group, event.t)
    incident = state.open_incident(group.replica)
    if incident is not None:
        incident.ended_at = incident.ended_at or event.t
        incident.host = event.get("node") or incident.host

    node = event.get("node") or group.host
    is_drill = incident is not None and incident.is_drill and node in incident.nodes
    if Ending.of_event(event.fields).cause is Cause.UNFIT_NODE:
        state.unfit_nodes[node] = event.t
        if not is_drill:
            state.suspect(node, group, event.t, str(event.get("reason")), is_certain=False)
    elif event.get("code") == 1:
        state.failures.setdefault(group.replica, []).append(_reason(event))
        # If no other group trains, a failure says nothing about the node. Of a command that trains alone, only another
        # node can tell.
        others = [state.group(replica) for replica in state.members if replica != group.replica]
        may_be_its_node = any(other.state in IN_QUORUM for other in others) or not state.manifest.uses_torchft
        if needed := event.get("needs_nodes"):  # its checkpoint is to blame
            group.needs_nodes = needed
        elif event.get("next") == Next.ELSEWHERE.value and may_be_its_node and not is_drill:
            group.left_nodes[node] = event.t
            state.suspect(node, group, event.t, f"{event.get('why')}: {event.get('reason')}", is_certain=False)

    group.start.ended_well = False
    group.start.has_left = False
    group.enter(GroupState.LOST, event.t)
    state.end_empty_quorum(event.t)

    return _failure_in_words(group, event)


def _failure_in_words(group: Group, event: Event) -> str:
    """Where and why the start has failed, where its whole output is, and what follows."""
    where = event.get("node") or ", ".join(group.nodes)
    text = f"{group.name} (attempt {group.attempt}) on {where} ended: {_reason(event)}"
    if follows := event.get("next"):
        text += f"; {follows}"
        if (why := event.get("why")) is not None:
            text += f" ({why})"
    return text


def _reason(event: Event) -> str:
    output = event.get("output")
    return f"{event.get('reason')}; full output: {output}" if output else str(event.get("reason"))


def old_copy_fenced(state: RunState, group: Group, event: Event) -> str:
    """An old copy of the group has seen that a newer one runs, and has ended."""
    old = f"its old copy (attempt {event.get('attempt')}) on {event.get('host')}"
    return f"{group.name}: {old} was fenced"


# -- Slurm and the guardian ------------------------------------------------------------------


def requeued(state: RunState, group: Group, event: Event) -> str | None:
    if group.state is GroupState.DONE or event.t < group.start.launched_at:
        return None

    is_news = group.state is not GroupState.REQUEUED
    if group.replica in state.present and not group.start.has_left:
        state.lose(group, event.t)
    if incident := state.open_incident(group.replica):
        incident.requeued_at = incident.requeued_at or event.t
    group.enter(GroupState.REQUEUED, event.t)
    state.end_empty_quorum(event.t)
    return f"{group.name} requeued by Slurm, waiting ({event.get('reason')})" if is_news else None


def node_failed(state: RunState, group: Group, event: Event) -> None:
    """Slurm says which of its nodes is down, and so to blame for a loss."""
    if incident := state.open_incident(group.replica):
        incident.host = incident.host or event.get("host")


def helped(state: RunState, group: Group, event: Event) -> str | None:
    """The guardian has done something. (It knows that before it is read in the file.)"""
    action = event.get("action")
    if event.t <= group.start.acted.get(action, 0.0):
        return None
    group.start.acted[action] = event.t

    if action == "restart":
        group.start.restart_ordered_at = min(event.t, group.start.disobeys_since)
    if action == "requeue":
        group.requeues += 1
        group.requeue_asked_at = event.t
        state.unfit_nodes |= dict.fromkeys(event.get("exclude", ()), event.t)
    if action == "start_now":
        group.excluded = event.get("exclude", ())
    if action in ("renew", "replace"):
        group.was_replaced = True
        group.excluded = sorted({*group.excluded, *event.get("exclude", ())})
    if action == "probe" and (incident := state.open_incident(group.replica)):
        incident.host = incident.host or group.host
        incident.explain(Sign(event.t, Weight.SEEN, Cause.NODE_UNREACHABLE, str(event.get("why"))))
    return f"guardian: {group.name} {ACTIONS[action].words} ({event.get('why')})"
