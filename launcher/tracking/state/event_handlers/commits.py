"""Handle successful and failed commits, and close the incidents that a commit resolves."""

from __future__ import annotations

from launcher.common.events.event_types import CommitEvent
from launcher.common.formatting import format_duration
from launcher.tracking.state.grace_periods import set_group_grace
from launcher.tracking.state.group_state import AttemptState, GroupState, GroupStatus
from launcher.tracking.state.incidents import CommitInterval, Incident, Rollback
from launcher.tracking.state.run_state import RunState

#: A commit discards evidence that is at least this old. Newer evidence is kept, because rank 0 may commit a step while
#: another rank has already run out of memory.
EVIDENCE_EXPIRY_SECONDS = 10.0


def on_commit(state: RunState, group: GroupStatus, event: CommitEvent) -> str | None:
    """Record a successful or failed commit of rank 0."""
    group.reports_commits = True
    group.latest_attempt.quorum_id = event.quorum_id or 0
    step = int(event.step)
    is_known = group.latest_attempt.has_trained and step < group.step  # Already inferred from a quorum.
    if event.rank != 0 or is_known:
        return None

    state.step_offset = event.step_offset
    set_group_grace(group.latest_attempt, min(group.latest_attempt.grace_until, event.t))
    if not event.committed:
        return _record_failed_commit(state, group, event.t, step)
    if _is_superseded(state, group, event):
        return _record_superseded_commit(group, event, step)

    quorum_id = event.quorum_id or 0
    if quorum_id > state.quorum.committed_id:
        _record_first_commit_of_quorum(state, quorum_id, step)
    return record_commit(state, group, event.t, step)


def _record_superseded_commit(group: GroupStatus, event: CommitEvent, step: int) -> str | None:
    """Record a commit outside the current quorum, and report the first one."""
    is_first = group.latest_attempt.superseded_commit_at <= group.since
    group.latest_attempt.superseded_commit_at = event.t
    group.step = step + 1
    return f"{group.name} still trains in quorum {event.quorum_id}, which was superseded" if is_first else None


def _record_failed_commit(state: RunState, group: GroupStatus, t: float, step: int) -> str | None:
    """Record a failed commit, and report it once for all groups."""
    group.latest_attempt.failed_commit_times.append(t)
    group.failed_commits += 1
    failure = step, len(group.latest_attempt.failed_commit_times)
    if failure <= state.latest_failed_commit:
        return None  # Another group has already reported this failure.
    state.latest_failed_commit = failure
    state.steps_repeated += 1
    return f"{group.name} failed to commit {state.step_unit} {step + 1}"


def _is_superseded(state: RunState, group: GroupStatus, event: CommitEvent) -> bool:
    """Return True if a newer quorum had already formed without the group."""
    is_older = event.quorum_id is not None and event.quorum_id < state.quorum.id
    is_outside = state.quorum.has_events and group.replica not in state.quorum.members
    is_after_loss = group.state is GroupState.LOST and event.t > group.since
    return is_older and is_outside and is_after_loss


def _record_first_commit_of_quorum(state: RunState, quorum_id: int, step: int) -> None:
    """Remember the run's latest step, to detect a rollback by this quorum."""
    state.quorum.committed_id = quorum_id
    latest = state.goodput.latest_step
    # After a split commit, the groups repeat a step that is already counted as failed.
    follows_split_commit = latest == step + 1 and state.latest_failed_commit[0] == step
    # An early sync of LocalSGD or DiLoCo has the number of the previous sync, whose weights the quorum has.
    is_early_sync = quorum_id == state.quorum.id and state.quorum.step == latest == step + 1
    if not (follows_split_commit or is_early_sync):
        state.step_before_rollback = max(state.step_before_rollback, latest)


def record_commit(state: RunState, group: GroupStatus, t: float, step: int) -> str:
    """Record a commit, and return a notice of any recovery or rollback."""
    attempt = group.latest_attempt
    previous_commit = attempt.last_commit
    missing = step - group.step
    # Some commits are skipped when old events are read (`launcher/common/events/__init__.py`).
    if missing > 0 and previous_commit and not attempt.failed_commit_times:
        group.commits += missing
        previous_commit = None
    # This must precede the update of `has_trained`: a quorum in which no member has trained loaded a checkpoint.
    is_from_peer = state.step_before_rollback > step and _has_trained_member(state)
    if not state.manifest.uses_torchft:  # Without torchft, no quorum event reveals a rollback.
        state.step_before_rollback = group.step

    _record_saves(state, group)
    _advance_group(group, t, step)

    rollback_notice = ""
    if state.step_before_rollback > step and state.incidents:
        rollback_notice = _record_rollback(state, step, is_from_peer=is_from_peer)
    state.step_before_rollback = 0
    _advance_run(state, t, group.step)

    if previous_commit is not None and t > previous_commit:
        _record_commit_interval(state, group, previous_commit, t)
    _clear_survived_problems(attempt, t)
    recovery_notice = close_recovered_incidents(state, group, t)
    return "; ".join(filter(None, [recovery_notice, rollback_notice]))


def _has_trained_member(state: RunState) -> bool:
    return any(state.group(member).latest_attempt.has_trained for member in state.quorum.members)


def _record_saves(state: RunState, group: GroupStatus) -> None:
    """Count the group's saves since its previous commit as one checkpoint."""
    saves = group.latest_attempt.saves
    if not saves:
        return
    started_at, _ = saves[0]
    total_seconds = sum(seconds for _, seconds in saves)
    state.slowdown_detector.record_save(started_at, total_seconds, group.replica, group.host)
    saves.clear()


def _advance_group(group: GroupStatus, t: float, committed_step: int) -> None:
    attempt = group.latest_attempt
    attempt.last_commit = t
    attempt.has_trained = True
    attempt.activity = ""
    attempt.record_startup_phase("first step", t)
    group.step = committed_step + 1
    group.commits += 1
    group.unproductive_since = t
    group.set_state(GroupState.TRAINING, t)
    # Repeating a step after a rollback to a checkpoint does not count as progress.
    if group.step > group.highest_step:
        group.highest_step = group.step
        group.requeues = 0
        group.own_requeues = 0


def _advance_run(state: RunState, t: float, reached_step: int) -> None:
    if reached_step > state.step:
        state.step = reached_step
        state.failures_since_progress.clear()
        state.repeated_error = ("", 0)
    state.progress.record_step(t, state.step)
    if state.goodput.is_next_step(reached_step):
        if not state.coverage.has_launchers:  # The start of an idle lighthouse is no launch.
            state.goodput.launched_at = min(state.goodput.launched_at, state.quorum.since or t, t)
        fraction = state.batch_schedule.mean_fraction(state.goodput.latest_step, reached_step)
        state.goodput.record_step(t, reached_step, state.interval_context, fraction)


def _record_commit_interval(state: RunState, group: GroupStatus, previous_commit: float, t: float) -> None:
    """Record the commit interval, which shows how long incidents paused this group."""
    attempt = group.latest_attempt
    start = previous_commit
    if attempt.latest_local_step:  # The local steps of a semi-synchronous method are not part of the pause.
        start = max(start, attempt.latest_local_step[0])
    failed_commits = len(attempt.failed_commit_times) if group.reports_commits else None
    attempt.commit_intervals.append(CommitInterval(start, t, failed_commits))

    if not state.has_local_steps:
        group.step_durations.append(t - previous_commit)
    for incident in state.recent_incidents:
        incident.update_survivor_cost(group.replica, attempt.commit_intervals)


def _clear_survived_problems(attempt: AttemptState, t: float) -> None:
    """Discard the problems before a commit, which cannot explain the next failure."""
    attempt.drop_outs_since_commit = 0
    attempt.problem = ""
    attempt.has_unreachable_peer = False
    attempt.failed_commit_times = []
    attempt.evidence = [item for item in attempt.evidence if item.is_lasting or t - item.t < EVIDENCE_EXPIRY_SECONDS]


def _record_rollback(state: RunState, step: int, *, is_from_peer: bool) -> str:
    holders = set()
    for group in state.groups.values():
        has_latest_weights = group.latest_attempt.has_trained and group.step >= state.step_before_rollback
        if has_latest_weights and group.replica not in state.quorum.members:
            holders.add((group.replica, group.attempt))
    rollback = Rollback(step, state.step_before_rollback - step, state.step_unit, holders=frozenset(holders))
    if is_from_peer and step not in state.checkpoints.steps:
        rollback = rollback._replace(source="a late group's weights")
    state.steps_repeated += rollback.repeated_steps
    state.incidents[-1].steps_lost += rollback.repeated_steps
    state.incidents[-1].rollback = rollback
    state.goodput.record_rollback(step, state.incidents[-1])
    state.latest_failed_commit = (0, 0)  # The repeated steps can fail again.
    return f"the run ROLLED BACK to {rollback}"


def close_recovered_incidents(state: RunState, group: GroupStatus, t: float) -> str:
    """Close and report any lighthouse outage and the rejoined group's incident."""
    messages = []
    outage = state.unresolved_incident(None)
    incident = state.unresolved_incident(group.replica)

    if outage is not None:
        outage.recovered_at = t
        outage.recovered_at_step = group.step
        if outage.is_start_known:
            messages.append(f"the lighthouse recovered {format_duration(t - outage.first_symptom_at)} after its loss")
        else:
            messages.append("the lighthouse recovered after an unknown time")

    if incident is not None:
        returned_at = incident.rejoined_at
        if returned_at is None and not state.quorum.members:  # Lighthouse events are unavailable.
            returned_at = incident.started_at or (None if state.coverage.has_launchers else incident.ended_at)
        if returned_at is not None and t >= returned_at:
            messages.append(_record_recovery(state, group, incident, t))
    return "; ".join(messages)


def _record_recovery(state: RunState, group: GroupStatus, incident: Incident, t: float) -> str:
    incident.recovered_at = t
    incident.recovered_at_step = group.step
    has_earlier_commits = bool(state.quorum.members) and group.step > state.quorum.step + 1
    incident.is_recovery_time_exact = state.coverage.has_every_commit or not has_earlier_commits
    incident.comparisons_at_recovery = state.weights.compared
    group.latest_attempt.evidence = []

    # Repeating step 0 means that there was neither a peer to heal from nor a checkpoint.
    has_started_over = group.step == 1 and incident.lost_at_step > 1
    outcome = "STARTED OVER" if has_started_over else "RECOVERED"
    after = "recovery time unknown"
    if incident.is_recovery_time_exact:
        since = "it left" if incident.is_planned else "its loss"
        after = f"{format_duration(t - incident.first_symptom_at)} after {since}"
    at = f" at {state.step_unit} {group.step}" if group.step else ""  # Without torch, the step is unknown.
    return f"{group.name} {outcome}: {state.wording.recovered}{at}, {after} ({incident.why})"
