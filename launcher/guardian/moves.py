"""Move replica groups off nodes that Slurm needs, that a user vacates, or whose GPU is failing. All functions are pure.

Groups move one at a time, so that each can heal from the others. A run's only group continues from the checkpoint that
it saves when it leaves, and the whole run waits for its new nodes. A drain lets running jobs finish and often covers a
whole partition, so that group leaves a drained node only for an idle one. A group that must stay saves a checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator

from launcher.common.output import format_names
from launcher.guardian.retries import RetryTable
from launcher.slurm.slurm_records import BEGIN_TIME_REASON, Job
from launcher.tracking.exclusions import find_free_nodes, nodes_to_avoid
from launcher.tracking.state.group_state import GroupState, GroupStatus
from launcher.tracking.state.guardian_actions import GuardianAction
from launcher.tracking.state.late_groups import is_ahead_of
from launcher.tracking.state.snapshot import Snapshot

#: Shortest interval between two requests to save. A node may be drained again long after it was resumed.
SAVE_INTERVAL_SECONDS = 3600.0


def move_actions(snapshot: Snapshot, retries: RetryTable) -> Iterator[GuardianAction]:
    """Yield at most one ``move`` or ``save``."""
    if any(job.is_launcher_run for job in snapshot.slurm.jobs):
        return  # Under `launcher run`, the signal would kill the job script.
    groups = groups_with_nodes(snapshot)
    on_time = [group for group in groups if not group.is_late]
    if any(group.state is not GroupState.TRAINING for group in on_time):
        return  # A move or a recovery may be in progress.

    if not snapshot.state.manifest.uses_torchft:  # The command resumes from its checkpoint.
        yield from _move_next_group(snapshot, groups, retries)
    elif len(groups) == len(on_time) == 1:
        yield from _move_or_save_only_holder(snapshot, groups[0], retries)
    else:
        movable = [group for group in groups if _can_heal_after_move(snapshot, group, on_time)]
        yield from _move_next_group(snapshot, movable, retries)


def groups_with_nodes(snapshot: Snapshot) -> list[GroupStatus]:
    """Return the groups that have nodes or only wait for a start time. Other pending groups may wait for days."""
    groups = []
    for job in snapshot.slurm.jobs:
        if job.task in snapshot.state.groups and job.is_active and not _waits_indefinitely(job):
            groups.append(snapshot.state.groups[job.task])
    return groups


def _waits_indefinitely(task: Job) -> bool:
    return task.state == "PENDING" and task.reason != BEGIN_TIME_REASON


def _can_heal_after_move(snapshot: Snapshot, group: GroupStatus, on_time: list[GroupStatus]) -> bool:
    has_peer = any(other is not group for other in on_time)
    has_only_weights = group.is_late and is_ahead_of(snapshot.state, group, on_time)
    return has_peer and not has_only_weights


def _move_next_group(snapshot: Snapshot, movable: list[GroupStatus], retries: RetryTable) -> Iterator[GuardianAction]:
    # A move that Slurm does not require can wait until the group is likely to get another node.
    may_find_node = not _is_any_group_waiting_for_nodes(snapshot)
    started_first = sorted(movable, key=lambda group: "move" not in retries.tried_at(group))
    for group in started_first:
        should_leave = may_find_node and bool(snapshot.state.nodes.to_leave(group))
        if should_leave or _reclaimed_nodes(snapshot, group):
            yield _move(snapshot, group)
            return


def _move_or_save_only_holder(snapshot: Snapshot, group: GroupStatus, retries: RetryTable) -> Iterator[GuardianAction]:
    state = snapshot.state
    unwanted = state.nodes.to_leave(group)
    reclaimed = _reclaimed_nodes(snapshot, group)
    if not state.manifest.saves or not (unwanted or reclaimed):
        return

    recorded = group.latest_attempt.action_times
    can_save = not snapshot.slurm.disk_error and state.checkpoints.failure is None
    was_move_rejected = "move" in retries.tried_at(group) and "move" not in recorded
    idle = [] if was_move_rejected else _idle_nodes(snapshot, group)
    may_move = state.size == 1 and can_save
    if may_move and unwanted:
        yield _move(snapshot, group)
    elif may_move and len(idle) >= len(reclaimed):
        yield _move(snapshot, group)._replace(vacates=reclaimed, idle_nodes=idle)
    elif "move" not in recorded and not _has_just_saved(snapshot, group):
        why = f"it cannot leave {format_names(unwanted or reclaimed, 8)} now"
        yield GuardianAction("save", group.replica, why)


def _has_just_saved(snapshot: Snapshot, group: GroupStatus) -> bool:
    requested_at = group.latest_attempt.action_times.get("save")
    return requested_at is not None and snapshot.now - requested_at < SAVE_INTERVAL_SECONDS


def _move(snapshot: Snapshot, group: GroupStatus) -> GuardianAction:
    return GuardianAction("move", group.replica, f"away from {group.nodes_label}", tasks=snapshot.tasks_of(group))


def _reclaimed_nodes(snapshot: Snapshot, group: GroupStatus) -> list[str]:
    """Return the group's nodes that are drained or in maintenance."""
    # The run may be using the maintenance reservation itself, to test the nodes.
    may_use_maintenance = snapshot.uses_reservation
    nodes = snapshot.nodes_of(group)
    return [node.name for node in nodes if node.is_drained or (node.is_in_maintenance and not may_use_maintenance)]


def _idle_nodes(snapshot: Snapshot, group: GroupStatus) -> list[str]:
    nodes = list(snapshot.slurm.nodes.values())
    unwanted = [*group.nodes, *nodes_to_avoid(snapshot, group)]
    return find_free_nodes(nodes, group.nodes, unwanted, ["idle", "resv"], is_reserved=snapshot.uses_reservation) or []


def _is_any_group_waiting_for_nodes(snapshot: Snapshot) -> bool:
    # Surplus groups, which only use idle nodes, are normally pending.
    regular = [job for job in snapshot.slurm.jobs if job.task in range(snapshot.state.size)]
    return any(_waits_indefinitely(job) and not job.is_held for job in regular)
