"""Infer from the text logs of a job without launchers what those would report: starts, crashes and a new job.

The events of such logs have the field ``replica_id``, which is empty until their writer has joined a quorum.
"""

from __future__ import annotations

import math

from launcher.common.events.event_types import (
    CommitEvent,
    EndEvent,
    Event,
    ExceptionEvent,
    GroupEvent,
    MembershipEvent,
    MetricsEvent,
    ProgressEvent,
    RankFailedEvent,
    StartEvent,
    ValidationEvent,
)
from launcher.tracking.state.event_handlers.commits import close_recovered_incidents
from launcher.tracking.state.event_handlers.training import on_local_step, on_metrics
from launcher.tracking.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.tracking.state.incidents import evidence_from_event
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.stalls import STALL_TIMEOUT_SECONDS, is_stalled

#: One rank may still start this long after another one has crashed.
RANK_START_SPREAD_SECONDS = 5.0
#: torchrun reports the time of a failure in whole seconds.
EXIT_TIME_RESOLUTION_SECONDS = 1.0


def begins_new_job(state: RunState, event: Event) -> bool:
    """Return True if new groups follow a completed job, or begin at step 0 after the job has stopped."""
    if isinstance(event, MembershipEvent):
        known_ids = {replica_id for group in state.groups.values() for replica_id in group.member_ids}
        is_new = not any(member[1] in known_ids for member in event.members)
        is_at_step_zero = not any(member[2] for member in event.members)
    elif isinstance(event, CommitEvent):
        is_new = not state.quorum.has_events
        is_at_step_zero = event.step == 0
    else:
        is_crash = isinstance(event, ExceptionEvent | RankFailedEvent) and not event.replica_id
        is_new = isinstance(event, StartEvent) or (is_crash and event.t - state.last_event > STALL_TIMEOUT_SECONDS)
        is_at_step_zero = False
    if not is_new or any(group.attempt for group in state.groups.values()):
        return False
    has_stopped = event.t - (state.goodput.last_commit or state.quorum.since or event.t) > STALL_TIMEOUT_SECONDS
    return (is_at_step_zero and has_stopped) or state.reached_last_step


def is_from_bystander(state: RunState, event: Event) -> bool:
    """Return True if the event's writer has no replica ID, and the job has finished or is not missing that group."""
    lacks_id = isinstance(event, GroupEvent) and event.replica_id == ""
    if event.replica is None or not lacks_id or not state.quorum.has_events:
        return False
    group = state.groups.get(event.replica)
    shows_training = isinstance(event, MetricsEvent | ProgressEvent | ValidationEvent | EndEvent)
    if group is not None and group.state in IN_QUORUM and shows_training:  # A log may lack the manager's lines.
        return False
    is_missing = group is not None and group.state not in (*IN_QUORUM, GroupState.DONE)
    return state.reached_last_step or (_is_quorum_training(state, event.t) and not is_missing)


def on_bystander(state: RunState, event: Event) -> None:
    """Keep a bystander's start and errors, which explain the loss if a later quorum lacks its group."""
    group = state.groups.get(event.replica or 0)
    if group is None or group.state not in IN_QUORUM:
        return
    if isinstance(event, StartEvent):
        group.latest_attempt.ready_at = event.t
    elif evidence := evidence_from_event(event):
        state.attribute_evidence(group, evidence, is_outdated=False)


def is_misleading(state: RunState, group: GroupStatus, event: Event) -> bool:
    """Return True for a crash or a loss that would be mistaken for one of the training quorum.

    A restarted LocalSGD or DiLoCo group trains from scratch until its first sync, and another job may be starting.
    """
    if isinstance(event, ExceptionEvent | RankFailedEvent):
        return group.state in IN_QUORUM and _is_from_outsider(state, group, event)
    if not isinstance(event, MetricsEvent | ProgressEvent | ValidationEvent):
        return False
    has_newer_start = group.since < group.latest_attempt.ready_at < math.inf
    may_lack_manager_lines = not event.replica_id and group.state in IN_QUORUM and not has_newer_start
    return not may_lack_manager_lines and _is_from_outsider(state, group, event)


def _is_from_outsider(state: RunState, group: GroupStatus, event: GroupEvent) -> bool:
    """Return True if a quorum is training without the event's writer."""
    is_member = _is_member(state, group, event)
    return not is_member and _is_quorum_training(state, event.t)


def _is_member(state: RunState, group: GroupStatus, event: GroupEvent) -> bool:
    return bool(event.replica_id) and state.quorum.members.get(group.replica) == event.replica_id


def _is_quorum_training(state: RunState, t: float) -> bool:
    is_quorum_alive = any(state.group(replica).state in IN_QUORUM for replica in state.quorum.members)
    return is_quorum_alive and not is_stalled(state, t)


def on_start(state: RunState, group: GroupStatus, event: StartEvent) -> str | None:
    """Record that a manager of the group started, which implies the loss of any earlier one."""
    group.latest_attempt.ready_at = event.t
    is_late = event.t < group.since + RANK_START_SPREAD_SECONDS
    is_member = _is_member(state, group, event)
    may_be_other_job = group.state in IN_QUORUM and _is_from_outsider(state, group, event)
    if is_late or is_member or may_be_other_job:
        return None
    if group.state in IN_QUORUM:
        state.record_group_loss(group, event.t)
    if incident := state.unresolved_incident(group.replica):
        incident.started_at = event.t
    group.latest_attempt.evidence = []
    group.latest_attempt.latest_local_step = None
    group.set_state(GroupState.STARTING, event.t)
    return f"{group.name} started"


def on_crash(state: RunState, group: GroupStatus, event: ExceptionEvent | RankFailedEvent) -> str | None:
    """Mark the group LOST. A process that has joined a quorum also logs exceptions that it survives."""
    may_survive = isinstance(event, ExceptionEvent) and bool(event.replica_id or group.state in IN_QUORUM)
    exited_at = event.t + EXIT_TIME_RESOLUTION_SECONDS
    if may_survive or group.state in (GroupState.LOST, GroupState.DONE) or exited_at < group.since:
        return None
    earlier = state.unresolved_incident(group.replica)
    if earlier is not None and earlier.started_at:  # The restart failed, possibly for another reason.
        earlier.evidence = []
        earlier.started_at = None
    incident = state.record_group_loss(group, event.t)
    incident.ended_at = incident.ended_at or exited_at
    group.set_state(GroupState.LOST, exited_at)
    state.clear_quorum_if_all_lost(exited_at)
    return f"{group.name} exited: {incident.why}"


def on_loss(state: RunState, group: GroupStatus, event: MetricsEvent) -> str | None:
    """Record a loss even if another group has logged its step, because stock groups count steps separately."""
    notice = on_metrics(state, group, event)
    if event.loss is not None:
        state.progress.record_loss(event.step, event.loss)
    return notice


def on_logged_step(state: RunState, group: GroupStatus, event: ProgressEvent) -> str | None:
    """Record a step that no commit shows.

    Each logged loss counts as one local step, so that the timeouts allow for the interval between two of them.
    """
    if event.titan_step is not None:
        state.progress.local_steps[group.replica] = event.titan_step
        _, count = group.latest_attempt.latest_local_step or (0.0, 0)
        event = ProgressEvent(t=event.t, titan_step=count + 1)
    on_local_step(state, group, event)
    state.progress.local_step_at = max(state.progress.local_step_at, event.t)
    if group.state in IN_QUORUM:
        return None
    group.set_state(GroupState.TRAINING, event.t)
    return close_recovered_incidents(state, group, event.t)
