"""Handle quorum changes, waits for a quorum, and lighthouse restarts."""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter

from launcher.common.events.event_types import (
    DroppedOutEvent,
    ListeningEvent,
    MembershipEvent,
    QuorumEvent,
    QuorumWait,
    WaitingEvent,
)
from launcher.common.protocol.exit_causes import Cause
from launcher.run.loss_trend import LossTrend
from launcher.run.run_kind import RunKind
from launcher.tracking.state.grace_periods import set_group_grace
from launcher.tracking.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.tracking.state.incidents import Evidence, EvidenceWeight, Incident
from launcher.tracking.state.late_groups import join_deadline, slowest_step_seconds
from launcher.tracking.state.run_state import RunState

#: Causes for which Slurm sends SIGTERM to a group that the run still needs.
EVICTION_CAUSES = (Cause.NODE_DOWN, Cause.PREEMPTED, Cause.REQUEUED)


def on_membership(state: RunState, event: MembershipEvent) -> str:
    """Apply a new quorum, and report which groups left or joined."""
    previous_members = state.quorum.members
    state.quorum.waiting = QuorumWait()
    state.quorum.settle_participation(event.t, state.size)
    steps = _update_members(state, event)
    _record_member_hosts(state, event)
    highest_step = max(steps.values(), default=0)

    if not previous_members:
        _reset_after_empty_quorum(state)
    elif len(steps) > len(previous_members) and _may_sum_losses(state):
        state.progress.loss_trend = LossTrend()
    # A restarted lighthouse may count from 1 again.
    state.quorum.committed_id = min(state.quorum.committed_id, event.quorum_id)
    state.quorum.id = event.quorum_id
    state.quorum.step = highest_step
    state.step = max(state.step, highest_step)

    missing = sorted(previous_members.keys() - state.quorum.members.keys())
    messages = [_record_missing_group(state, state.get_or_add_group(replica), event) for replica in missing]
    state.quorum.since = event.t
    messages += _record_joined_groups(state, previous_members, steps, event.t)

    state.quorum.max_size = max(state.quorum.max_size, len(steps))
    state.quorum.was_full = state.quorum.was_full or len(steps) >= state.size
    text = f"quorum {state.quorum.id} at step {highest_step}: "
    text += f"{len(steps)} of {max(state.size, len(steps))} replica groups"
    if messages:
        text += f"; {', '.join(messages)}"
    return text


def _reset_after_empty_quorum(state: RunState) -> None:
    """Prepare for a quorum that may repeat steps."""
    for group in state.groups.values():
        state.step_before_rollback = max(state.step_before_rollback, group.step)
    state.latest_failed_commit = 0, 0
    state.reports.sdc_check_off_reason = ""
    if state.manifest.sync_every > 1:
        state.weights.clear_hashes()


def _may_sum_losses(state: RunState) -> bool:
    """Return True if the logged loss may grow with the number of groups.

    Works around: the program of torchtitan 0.2.2 logs the sum of the groups' losses instead of their mean.
    """
    return not state.coverage.has_manifest or state.manifest.kind is RunKind.TORCHFT_COMMAND


def _update_members(state: RunState, event: MembershipEvent) -> dict[int, int]:
    """Store the new quorum's members, and return each member's step.

    A group appears twice if an earlier attempt is still alive. Its instance with the highest step is then kept.
    """
    members: dict[int, str] = {}
    steps: dict[int, int] = {}
    duplicates: set[int] = set()
    for replica, replica_id, step, *_ in sorted(event.members, key=itemgetter(2)):
        if replica in members:
            duplicates.add(replica)
        members[replica] = replica_id
        steps[replica] = step + state.step_offset if step else 0  # At 0, a group has yet to heal or resume.

    state.quorum.members = members
    state.quorum.duplicate_members = duplicates
    return steps


def _record_member_hosts(state: RunState, event: MembershipEvent) -> None:
    """Take the nodes of members that logged no launch from the event, if it has them."""
    for replica, host in event.hosts:
        attempt = state.get_or_add_group(replica).latest_attempt
        if not attempt.launched_at:
            attempt.nodes = (host,)


# -- Groups that left ------------------------------------------------------------------------


def _record_missing_group(state: RunState, group: GroupStatus, event: MembershipEvent) -> str:
    """Record a group's absence as a departure or an incident."""
    if _is_expected_departure(state, group):
        group.latest_attempt.last_commit = None
        group.latest_attempt.left_quorum_at = event.t
        if group.latest_attempt.has_ended or not group.attempt:  # Otherwise, wait for the launcher's exit event.
            group.set_state(GroupState.DONE, event.t)
        return f"{group.name} left"

    incident = state.record_group_loss(group, event.t)
    incident.detected_at = event.t
    incident.rejoined_at = None
    _add_absence_evidence(state, group, incident, event)

    group.latest_attempt.last_commit = None
    if group.state in IN_QUORUM:
        group.set_state(GroupState.LOST, event.t)
    if group.has_dropped_out(incident):
        return f"{group.name} DROPPED OUT"
    return f"{group.name} {'left' if incident.is_planned else 'LOST'}"


def on_drop_out(state: RunState, group: GroupStatus, event: DroppedOutEvent) -> str:
    """Record that a late group left the quorum by itself."""
    group.drop_outs += 1
    group.latest_attempt.drop_outs_since_commit += 1
    group.latest_attempt.dropped_out_at = event.t
    if group.latest_attempt.activity == "validation":  # Unlike a save, the other groups repeat it.
        set_group_grace(group.latest_attempt, event.t)
    return f"{group.name} dropped out: it kept the other groups waiting for {event.seconds:.0f} s"


def _is_expected_departure(state: RunState, group: GroupStatus) -> bool:
    """Return True if the group's absence from the quorum is no failure.

    The group may still be saving a checkpoint. An eviction by Slurm is a failure, except for a surplus group.
    """
    is_at_last_step = state.manifest.sync_every == 1 and state.last_step is not None and group.step >= state.last_step
    attempt = group.latest_attempt
    has_eviction_in_log = any(item.cause in EVICTION_CAUSES for item in attempt.evidence)
    # If Slurm's queue shows the requeue first, that opens an incident, which receives the evidence from the log.
    has_eviction_in_queue = attempt.was_requeued and state.unresolved_incident(group.replica) is not None
    is_evicted = (has_eviction_in_log or has_eviction_in_queue) and not state.is_surplus(group)
    # Slurm logs the launcher's own requeue in whole seconds, so that message can precede the launcher's exit event.
    left_on_request = attempt.has_left and (attempt.leaves_as_planned or not is_evicted)
    return attempt.ended_cleanly or left_on_request or is_at_last_step or state.cancelled


def _add_absence_evidence(state: RunState, group: GroupStatus, incident: Incident, event: MembershipEvent) -> None:
    """Record when the absence was noticed, and what may explain it."""
    failures = [other.latest_attempt.failed_commit_times for other in state.groups.values()]
    noticed = [failed[0] for failed in failures if failed]

    waited = QuorumWait.from_event(event)
    if waited.since is not None and group.replica not in waited.requested:
        noticed.append(waited.since)
        deadline = join_deadline(state, group, waited.since, slowest_step_seconds(state))
        has_earlier_evidence = any(item.t < deadline for item in incident.evidence)
        if deadline < event.t and not has_earlier_evidence:
            text = f"did not join the quorum that others waited {event.t - waited.since:.0f} s for"
            incident.add_evidence(Evidence(t=waited.since, weight=EvidenceWeight.OBSERVED, cause=Cause.HANG, text=text))
    incident.noticed_at = min([incident.noticed_at, *noticed])

    if state.unresolved_incident(None) is not None:
        text = "missing from the quorum after the lighthouse restarted"
        incident.add_evidence(
            Evidence(t=event.t, weight=EvidenceWeight.COINCIDENCE, cause=Cause.LIGHTHOUSE_LOST, text=text)
        )


# -- Groups that joined ----------------------------------------------------------------------


def _record_joined_groups(
    state: RunState, previous_members: Mapping[int, str], steps: Mapping[int, int], t: float
) -> list[str]:
    """Update the members' states and steps, and return a message per join."""
    highest_step = max(steps.values(), default=0)
    any_has_trained = any(state.get_or_add_group(replica).latest_attempt.has_trained for replica in steps)
    first_step_waits = not any_has_trained and len(steps) < state.size
    joined = sorted(
        replica for replica, replica_id in state.quorum.members.items() if previous_members.get(replica) != replica_id
    )

    messages = []
    for replica in joined:
        group = state.get_or_add_group(replica)
        _record_join(state, group, t, was_member=replica in previous_members)
        if steps[replica] < highest_step:
            group.set_state(GroupState.HEALING, t)
            messages.append(f"replica {replica} joined (behind: will heal)")
        else:
            group.set_state(GroupState.WAITING, t)
            messages.append(f"replica {replica} joined")

    for replica, step in steps.items():
        group = state.get_or_add_group(replica)
        if not group.latest_attempt.has_trained:
            group.step = step
        if group.state is GroupState.WAITING and not first_step_waits:
            group.set_state(GroupState.TRAINING, t)
    return messages


def _record_join(state: RunState, group: GroupStatus, t: float, *, was_member: bool) -> None:
    """Record that a group joined the quorum, and open or update its incident.

    ``was_member`` means that the previous quorum contained an earlier instance of the group.
    """
    replica_id = state.quorum.members[group.replica]
    incident = state.unresolved_incident(group.replica)
    if incident is None and was_member:  # The new instance joined before the old one was found missing.
        incident = state.record_group_loss(group, t)

    if incident is not None:
        incident.rejoined_at = incident.rejoined_at or t
        if was_member:
            incident.detected_at = incident.detected_at or t

    if replica_id not in group.member_ids:  # These are new processes, which have not trained yet.
        group.member_ids.add(replica_id)
        group.latest_attempt.has_trained = False
        group.latest_attempt.has_left = state.is_surplus(group)
        group.latest_attempt.ended_cleanly = False
    elif incident is not None and _was_paused(group, incident):
        text = "its processes, its network or the lighthouse stalled for a while"
        incident.add_evidence(
            Evidence(t=incident.first_symptom_at, weight=EvidenceWeight.OBSERVED, cause=Cause.HANG, text=text)
        )
    group.latest_attempt.record_startup_phase("quorum", t)


def _was_paused(group: GroupStatus, incident: Incident) -> bool:
    """Return True if only a hang explains the absence of a returning group."""
    was_restarted = incident.started_at is not None
    has_other_cause = incident.cause is Cause.LIGHTHOUSE_LOST or group.has_dropped_out(incident)
    return not was_restarted and not has_other_cause


def on_group_quorum(state: RunState, group: GroupStatus, event: QuorumEvent) -> None:
    """Record a group's own report of its quorum. Lighthouse events take precedence."""
    if state.quorum.members:
        return
    state.quorum.id = event.quorum_id
    group.joined_quorum = state.quorum.id, event.t
    for incident in state.recent_incidents:
        is_lost = incident.detected_at is None and incident.recovered_at is None
        # If this group's log starts after the incident, an earlier quorum may have been missed.
        has_trained_before = group.state in IN_QUORUM and group.since < incident.opened_at
        if is_lost and has_trained_before and incident.replica not in (None, group.replica):
            incident.detected_at = event.t


# -- The lighthouse --------------------------------------------------------------------------


def on_waiting(state: RunState, event: WaitingEvent) -> None:
    """Record which groups are waiting for the next quorum."""
    state.quorum.waiting = QuorumWait.from_event(event)


def on_lighthouse_start(state: RunState, event: ListeningEvent) -> str | None:
    """Record a start of the lighthouse, which is a restart if the run has had a quorum."""
    state.quorum.lighthouse_starts += 1
    state.quorum.waiting = QuorumWait()
    if not state.quorum.id:
        return None
    if event.is_handover:
        return "the lighthouse was handed over as planned"

    members = (state.get_or_add_group(replica) for replica in state.quorum.members)
    all_have_ended = bool(state.quorum.members) and all(_is_expected_departure(state, group) for group in members)
    if not all_have_ended:
        _record_outage(state, event)
    return "the lighthouse was restarted"


def _record_outage(state: RunState, event: ListeningEvent) -> None:
    """Open or update the incident of a restarted lighthouse."""
    # A new supervisor has no record of the previous lighthouse, so it reports the time of the restart.
    since = event.last or event.t
    outage = state.unresolved_incident(None)
    if outage is None:
        outage = Incident(replica=None, opened_at=event.t, detected_at=event.t, is_start_known=since < event.t)
        state.record_incident(outage)
    text = "the lighthouse exited or wrote its last log line"
    outage.add_evidence(Evidence(t=since, weight=EvidenceWeight.LAUNCHER, cause=Cause.LIGHTHOUSE_LOST, text=text))
    outage.started_at = event.t
    outage.rejoined_at = event.t
