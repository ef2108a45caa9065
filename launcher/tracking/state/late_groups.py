"""Decide when a replica group counts as hung because it makes no progress.

The timeouts come from `launcher.common.protocol.deadline`. A group that reports an activity, such as saving a
checkpoint, gets extra time. A group that may hold the only copy of the latest weights gets at least
`HANG_TIMEOUT_SECONDS`.
"""

from __future__ import annotations

from collections.abc import Iterable

from launcher.common.protocol.deadline import Deadline
from launcher.common.protocol.hang_timeouts import GROUP_START_TIMEOUT_SECONDS, HANG_TIMEOUT_SECONDS
from launcher.tracking.state.grace_periods import LOCAL_STEP_GRACE_SECONDS, is_retrying_data
from launcher.tracking.state.group_state import IN_QUORUM, AttemptState, GroupState, GroupStatus
from launcher.tracking.state.run_state import RunState

#: An early restart may hit a stall that would have ended. A group with this many restarts within the window gets the
#: longer no-progress timeout, so that such stalls cannot reach any limit on the failures of a node.
MAX_EARLY_RESTARTS = 2
EARLY_RESTART_WINDOW_SECONDS = 1800.0
#: Standalone logs do not show that a group is saving a checkpoint, so it may keep the others waiting this much longer.
UNREPORTED_SAVE_SECONDS = 40.0


def timeout_outside_quorum(state: RunState, group: GroupStatus) -> float:
    """Return how many seconds a group may be silent while it starts or after the quorum has lost it."""
    if group.state is GroupState.STARTING and not group.has_failed_probe:
        return GROUP_START_TIMEOUT_SECONDS
    attempt = group.latest_attempt
    deadline = Deadline(state.manifest.collective_seconds, group.step_seconds)
    has_step_time = attempt.has_trained and group.step_seconds
    if not has_step_time or is_ahead_of(state, group, _members_alive_since(state, group.since)):
        return max(deadline.restart, deadline.all_reduce + HANG_TIMEOUT_SECONDS)
    if _may_restart_early(state, group):
        return deadline.restart_after_drop_out(attempt.startup_phases.get("model", 0.0))
    return deadline.restart


def _members_alive_since(state: RunState, t: float) -> list[GroupStatus]:
    """Return the members that show a sign of life after ``t``. The state alone is none: a lost node reports nothing."""
    alive = []
    for group in state.groups.values():
        has_committed = (group.latest_attempt.last_commit or 0.0) > t
        is_waiting = group.replica in state.quorum.waiting.requested
        if group.state in IN_QUORUM and (has_committed or is_waiting):
            alive.append(group)
    return alive


def _may_restart_early(state: RunState, group: GroupStatus) -> bool:
    """Return True if the group has dropped out by itself, and has not been restarted often."""
    current = state.unresolved_incident(group.replica)
    if current is None or not group.has_dropped_out(current) or group.latest_attempt.superseded_commit_at > group.since:
        return False
    since = current.opened_at - EARLY_RESTART_WINDOW_SECONDS
    restarts = [each for each in state.recent_incidents if each.replica == group.replica and each.started_at]
    return sum(each.opened_at > since and not each.is_drill for each in restarts) < MAX_EARLY_RESTARTS


def is_ahead_of(state: RunState, group: GroupStatus, others: Iterable[GroupStatus]) -> bool:
    """Return True if ``group`` has trained or received weights that none of ``others`` has."""
    attempt = group.latest_attempt
    if not attempt.has_trained and not attempt.healed_step:
        return False
    step = max(state.reported_step(group), attempt.healed_step)
    for other in others:
        has_weights = other.latest_attempt.has_trained and not other.latest_attempt.has_ended
        if has_weights and state.reported_step(other) >= step:
            return False
    return True


def hung_members(state: RunState, now: float) -> dict[int, float]:
    """Map each member that keeps the others waiting to its missed deadline in Unix time."""
    waiting = state.quorum.waiting
    if waiting.since is None or not waiting.requested:
        return {}
    members = [state.get_or_add_group(replica) for replica in state.quorum.members]
    alive = [group for group in members if group.state in IN_QUORUM]
    absent = [group for group in alive if group.replica not in waiting.requested]

    # If one group died, another may be blocked in an all-reduce with it until that times out.
    may_be_in_collective = len(absent) > 1 or len(alive) < len(members)
    extra = state.manifest.collective_seconds if may_be_in_collective else 0.0
    if not state.coverage.has_launchers:
        extra = max(extra, UNREPORTED_SAVE_SECONDS)

    step_seconds = slowest_step_seconds(state)
    ready = [state.group(replica) for replica in waiting.requested]
    deadlines = {}
    for group in absent:
        # Without a known duration, a step may take minutes.
        hang_timeout = HANG_TIMEOUT_SECONDS if not step_seconds or is_ahead_of(state, group, ready) else 0.0
        deadlines[group.replica] = join_deadline(state, group, waiting.since, step_seconds) + extra + hang_timeout
    return {replica: deadline for replica, deadline in deadlines.items() if deadline <= now}


def join_deadline(state: RunState, group: GroupStatus, since: float, step_seconds: float) -> float:
    """Return the Unix time by which ``group`` must request the next quorum.

    Args:
        since: When the other groups started waiting, which is after their all-reduce has timed out.
        step_seconds: The typical duration of a step.
    """
    # When groups are missing, the remaining ones share their work, so a step takes longer.
    load_factor = max(1.0, state.size / max(1, len(state.quorum.members)))
    last_commit = group.latest_attempt.last_commit or 0.0
    timeout = Deadline(state.manifest.collective_seconds, step_seconds * load_factor).progress_timeout
    if last_commit < (state.quorum.since or 0.0):  # The group may compile in its first step.
        timeout = max(timeout, HANG_TIMEOUT_SECONDS)
    return max(since, _member_grace_until(group.latest_attempt), last_commit) + timeout


def _member_grace_until(attempt: AttemptState) -> float:
    """Return the end of a member's grace period.

    With LocalSGD and DiLoCo, a group that retries its data cannot drop out, so only its restart frees the others.
    """
    if attempt.latest_local_step and is_retrying_data(attempt):
        reported_at, _ = attempt.latest_local_step
        return reported_at + LOCAL_STEP_GRACE_SECONDS
    return attempt.grace_until


def slowest_step_seconds(state: RunState) -> float:
    return max((state.get_or_add_group(replica).step_seconds for replica in state.quorum.members), default=0.0)


def update_stalled_groups(state: RunState, now: float) -> None:
    """Set or clear each group's STALLED state.

    This must be called periodically, because no event signals that a deadline has passed.
    """
    late = hung_members(state, now)
    for group in state.groups.values():
        if group.replica in late:
            group.set_state(GroupState.STALLED, late[group.replica])
        elif group.state is GroupState.STALLED:
            group.set_state(GroupState.TRAINING, now)
