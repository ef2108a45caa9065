"""Decide whether a run is making progress, and which state to show for the groups of a run that is not.

These functions affect only what is reported. The guardian acts on the states in `GroupStatus`.
"""

from __future__ import annotations

from collections.abc import Sequence

from launcher.common.protocol.hang_timeouts import HANG_TIMEOUT_SECONDS
from launcher.tracking.state.group_state import GroupState, GroupStatus
from launcher.tracking.state.run_state import RunState

#: Training counts as stalled once no group has committed for both this many seconds and this many typical step times.
STALL_TIMEOUT_SECONDS = 60.0
STALL_TIMEOUT_STEPS = 10.0
#: Standalone logs may show only the syncs of LocalSGD or DiLoCo, so a long step counts as stalled sooner: after this
#: many step times plus the hang timeout.
STANDALONE_TIMEOUT_STEPS = 2.0
#: States in which a group is expected to commit steps.
_STEPPING = (GroupState.TRAINING, GroupState.STALLED)


def last_commit_time(state: RunState) -> float | None:
    times = [group.latest_attempt.last_commit for group in state.groups.values()]
    return max(filter(None, [state.goodput.last_commit, state.progress.local_step_at, *times]), default=None)


def stall_timeout(state: RunState, groups: Sequence[GroupStatus]) -> float:
    """Return the seconds without a commit after which ``groups`` count as stalled.

    A command without torchft gets a higher minimum, because it may validate without reporting it.
    """
    has_trained = any(group.step_durations and group.latest_attempt.has_trained for group in groups)
    minimum = STALL_TIMEOUT_SECONDS if has_trained and state.manifest.uses_torchft else HANG_TIMEOUT_SECONDS
    step_seconds = max((group.step_seconds for group in groups), default=0.0)
    timeout = STALL_TIMEOUT_STEPS * step_seconds
    if not state.coverage.has_manifest:
        step_seconds = step_seconds or _first_step_seconds(groups)
        limit = STANDALONE_TIMEOUT_STEPS * step_seconds + HANG_TIMEOUT_SECONDS
        timeout = min(STALL_TIMEOUT_STEPS * step_seconds, limit)
    return max(minimum, timeout)


def _first_step_seconds(groups: Sequence[GroupStatus]) -> float:
    """Return the time from the start of groups to their only commit, or 0 if it is unknown."""
    attempts = [group.latest_attempt for group in groups]
    seconds = [attempt.last_commit - attempt.ready_at for attempt in attempts if attempt.last_commit]
    return max(0.0, min(seconds, default=0.0))


def shows_every_step(state: RunState, groups: Sequence[GroupStatus]) -> bool:
    """Return True if silence means that ``groups`` do not train. A lighthouse may be silent while all is well."""
    has_commit_lines = state.coverage.has_every_commit or any(group.reports_commits for group in groups)
    return has_commit_lines or state.quorum.is_per_step or bool(state.progress.local_step_at)


def is_stalled(state: RunState, now: float) -> bool:
    """Return True if the training groups are blocked or have long been silent."""
    groups = [group for group in state.groups.values() if group.state in _STEPPING]
    if any(group.state is GroupState.STALLED for group in groups):
        return True
    last_commit = last_commit_time(state)
    if not groups or last_commit is None:
        return False
    if not shows_every_step(state, groups):
        return False

    active_at = last_commit
    for group in groups:
        active_at = max(active_at, group.since, group.latest_attempt.grace_until)
    return now - active_at > stall_timeout(state, groups)


def is_halted(state: RunState, now: float) -> bool:
    """Return True if an unfinished run has no current speed."""
    if state.reached_last_step:
        return False
    return is_stalled(state, now) or not any(group.state is GroupState.TRAINING for group in state.groups.values())


def reported_state(
    group: GroupStatus, *, is_run_stalled: bool, has_run_ended: bool, has_run_trained: bool
) -> GroupState:
    """Return the state to show for a group. It is never TRAINING in a stalled or ended run."""
    has_trained = group.commits > 0 or group.latest_attempt.has_trained
    if group.state is GroupState.DONE and has_run_trained and not has_trained:
        return GroupState.UNUSED
    if has_run_ended and group.state in _STEPPING:
        return GroupState.LOST
    if is_run_stalled and group.state is GroupState.TRAINING:
        return GroupState.STALLED
    return group.state
