"""Apply the events of standalone logs, and infer what the kit's own processes would have recorded.

That covers starts, crashes, the commits of groups without a log, and the beginning of a new job. The events of text
logs have the field ``replica_id``, which is empty until their writer has joined a quorum.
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
    NewestEvent,
    ProgressEvent,
    RankFailedEvent,
    StartEvent,
    StepsEvent,
    ValidationEvent,
    WaitingEvent,
)
from launcher.lighthouse.log_parser import parse_shortage
from launcher.tracking.state.event_handlers import (
    GROUP_HANDLERS,
    RUN_HANDLERS,
    MonitorNotice,
    apply_event,
    by_event_type,
    commits,
    quorum_changes,
)
from launcher.tracking.state.event_handlers.training import on_local_step, on_metrics
from launcher.tracking.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.tracking.state.incidents import evidence_from_event
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.stalls import STALL_TIMEOUT_SECONDS, is_stalled

#: One rank may still start this long after another one has crashed.
RANK_START_SPREAD_SECONDS = 5.0
#: torchrun reports the time of a failure in whole seconds.
EXIT_TIME_RESOLUTION_SECONDS = 1.0


def apply_standalone_event(
    state: RunState, event: Event, *, expects_new_groups: bool
) -> tuple[RunState, list[MonitorNotice]] | None:
    """Apply an event to the state of its job, which may be a new job, or return None if no job includes its writer.

    Args:
        expects_new_groups: Whether the lighthouse log shows that groups are about to join.
    """
    may_be_next_job = state.reached_last_step and expects_new_groups
    if _is_from_bystander(state, event) and not may_be_next_job:
        _on_bystander(state, event)
        return None

    notices = []
    if _begins_new_job(state, event):
        outcome = "completed" if state.reached_last_step else "stopped"
        notices = [MonitorNotice(event.t, f"a new job begins; the previous one {outcome} at {state.progress_label}")]
        state = _state_of_next_job(state, event.t)
    return state, notices + apply_event(state, event, _RUN_HANDLERS, _GROUP_HANDLERS)


# -- Other jobs in the same logs -------------------------------------------------------------


def _state_of_next_job(earlier: RunState, t: float) -> RunState:
    state = RunState(from_standalone_logs=True, job_begun_at=t, reports=earlier.reports)
    state.progress.logged_steps.count = earlier.progress.logged_steps.count  # W&B's sender continues there.
    state.quorum.lighthouse_starts = earlier.quorum.lighthouse_starts
    return state


def _begins_new_job(state: RunState, event: Event) -> bool:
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


def _is_from_bystander(state: RunState, event: Event) -> bool:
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


def _on_bystander(state: RunState, event: Event) -> None:
    """Keep a bystander's start and errors, which explain the loss if a later quorum lacks its group."""
    group = state.groups.get(event.replica or 0)
    if group is None or group.state not in IN_QUORUM:
        return
    if isinstance(event, StartEvent):
        group.latest_attempt.ready_at = event.t
    elif evidence := evidence_from_event(event):
        state.attribute_evidence(group, evidence, is_outdated=False)


def _is_misleading(state: RunState, group: GroupStatus, event: Event) -> bool:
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


# -- Commits and waits -----------------------------------------------------------------------


def _on_commit(state: RunState, group: GroupStatus, event: CommitEvent) -> str:
    """Record a commit, and credit it to the members that log no commits.

    This assumes that the members of a quorum commit a step together, which holds unless one fails during that step.
    """
    # The run's step may come from the lighthouse and be ahead of this event, so a quorum's first commit is no rollback.
    state.quorum.committed_id = max(state.quorum.committed_id, event.quorum_id or 0)
    earlier_commits = group.commits
    messages = [commits.on_commit(state, group, event)]

    step = int(event.step)
    is_commit_of_quorum = group.commits > earlier_commits and step >= state.quorum.step
    if is_commit_of_quorum:
        members = [state.get_or_add_group(replica) for replica in state.quorum.members]
        silent = [member for member in members if not member.reports_commits and member.step <= step]
        messages += [commits.record_commit(state, member, event.t, step) for member in silent]
    return "; ".join(filter(None, messages))


def _on_quorum_steps(state: RunState, event: StepsEvent | NewestEvent) -> str:
    """Infer commits from the steps that the lighthouse logged.

    If a trainer requests a quorum at every step, each request means that it just committed the previous step.
    """
    is_from_earlier_job = event.t < state.job_begun_at
    if is_from_earlier_job or not event.just_committed:
        return ""

    messages = []
    for replica, step in event.steps:
        state.quorum.is_per_step |= step > state.quorum.step + 1
        group = state.get_or_add_group(replica)
        # A group that reports its commits may lag by one step, because its log line can arrive slightly later.
        allowed_lag = 1 if group.reports_commits else 0
        if step > group.step + allowed_lag:
            if group.reports_commits:  # The group's log stopped, possibly long ago.
                group.reports_commits = False
                group.latest_attempt.last_commit = None
            messages.append(commits.record_commit(state, group, event.t, step - 1))
    return "; ".join(filter(None, messages))


def _on_waiting(state: RunState, event: WaitingEvent) -> None:
    """Record a wait. If too few groups are left for a quorum, no new quorum will report which ones are missing."""
    quorum_changes.on_waiting(state, event)
    waiting = state.quorum.waiting
    shortage = parse_shortage(waiting.status)
    if shortage is None:
        return
    for replica in state.quorum.members:
        group = state.get_or_add_group(replica)
        if group.state not in IN_QUORUM:
            continue
        if replica in waiting.requested:
            group.set_state(GroupState.WAITING, waiting.since or event.t)
        elif shortage.alive == shortage.waiting:
            group.set_state(GroupState.LOST, event.t)


# -- The text logs of a group without a launcher ---------------------------------------------


def _on_log_line(
    state: RunState,
    group: GroupStatus,
    event: StartEvent | ExceptionEvent | RankFailedEvent | MetricsEvent | ProgressEvent | ValidationEvent,
) -> str | None:
    """Handle an event that has another meaning if it comes from a text log, and not from the kit's event files."""
    has_launcher = group.attempt > 0
    if not has_launcher and _is_misleading(state, group, event):
        return None
    handler = (GROUP_HANDLERS if has_launcher else _TEXT_HANDLERS).get(type(event))
    return handler(state, group, event) if handler else None


def _on_start(state: RunState, group: GroupStatus, event: StartEvent) -> str | None:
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


def _on_crash(state: RunState, group: GroupStatus, event: ExceptionEvent | RankFailedEvent) -> str | None:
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


def _on_loss(state: RunState, group: GroupStatus, event: MetricsEvent) -> str | None:
    """Record a loss even if another group has logged its step, because stock groups count steps separately."""
    notice = on_metrics(state, group, event)
    if event.loss is not None:
        state.progress.record_loss(event.step, event.loss)
    return notice


def _on_logged_step(state: RunState, group: GroupStatus, event: ProgressEvent) -> str | None:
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
    return commits.close_recovered_incidents(state, group, event.t)


_RUN_HANDLERS = {**RUN_HANDLERS, **by_event_type(_on_quorum_steps, _on_waiting)}
_GROUP_HANDLERS = {**GROUP_HANDLERS, **by_event_type(_on_commit, _on_log_line)}
_TEXT_HANDLERS = {**GROUP_HANDLERS, **by_event_type(_on_start, _on_crash, _on_loss, _on_logged_step)}
