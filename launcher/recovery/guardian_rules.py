"""Choose the guardian's actions. All functions are pure: `required_actions` depends only on a `Snapshot`.

| Condition | Action |
|---|---|
| A requeued task is waiting out Slurm's requeue delay | ``start_now``, excluding bad nodes |
| A task is held because it failed to launch on a node | ``release`` |
| A task failed to launch so often that only an administrator can release it | ``renew``: submit a new task |
| A task failed or was killed, and its launcher could not requeue it | ``requeue`` |
| A group is training on a node that is drained or that a user asked it to leave | ``move`` to another node |
| A group keeps the others waiting too long, or is silent while its task runs | ``restart`` |
| The group's launcher ignores the restart, for example without the shared file system | ``requeue`` |
| A task lost its launcher's node but still holds its other nodes | ``requeue`` |
| A node is unreachable, or a task is stuck in ``COMPLETING`` | ``probe``, ``replace``, ``cancel``: `replacements.py` |

Rules that infer a failure from silence are skipped while logs are unreadable or the lighthouse is unreachable.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from launcher.common.exit_causes import Cause
from launcher.common.timestamps import time_in
from launcher.monitor.diagnosis.exclusions import nodes_to_avoid
from launcher.monitor.state.group_state import GroupState, GroupStatus
from launcher.monitor.state.guardian_actions import GuardianAction
from launcher.monitor.state.late_groups import FIRST_STEP_TIMEOUT_SECONDS, JOIN_TIMEOUT_STEPS, overdue_groups
from launcher.monitor.state.requeues import FAILED_STATES, can_requeue_group, should_requeue_task
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import Snapshot
from launcher.recovery.replacements import orphaned_replacement_actions, redundant_task_actions, replacement_actions
from launcher.slurm import Job, first_host

#: How long a group with a running task may stay silent: outside the quorum, and during startup.
SILENCE_TIMEOUT_SECONDS = 20.0
GROUP_START_TIMEOUT_SECONDS = 900.0
#: Time allowed for a launcher to stop a group after a restart request. The launcher first inspects all ranks, then
#: waits up to 10 s for each killed rank to exit. The timeout also gives an unavailable file system time to recover.
RESTART_TIMEOUT_SECONDS = 300.0
#: How long Slurm may report a task as running after its group exited. After that, Slurm may have missed the exit.
STALE_TASK_TIMEOUT_SECONDS = 120.0
#: Time allowed for a node to kill the old copy of a group after its launcher reported the exit.
EXIT_GRACE_SECONDS = 3.0
#: Replaces `EXIT_GRACE_SECONDS` if the launcher reported no exit. This covers Slurm's KillWait.
KILL_WAIT_SECONDS = 35.0
#: Longest wait that is treated as Slurm's requeue delay rather than a start time chosen by a user.
MAX_REQUEUE_DELAY_SECONDS = 600.0
#: Slurm's reason for a task that is waiting out its requeue delay.
BEGIN_TIME_REASON = "BeginTime"
#: Slurm's reasons when a node rejected a task, for example because the previous copy had not fully exited.
LAUNCH_FAILED_REASONS = ("launch failed requeued held", "user env retrieval failed requeued held")
#: Slurm's reason after a task submitted with ``--requeue=expedite`` fails. It also appears if a user held the task.
REQUEUE_HELD_REASON = "job requeued in held state"
#: Causes after which the old copy of the group may still be running.
UNCONFIRMED_EXIT_CAUSES = (Cause.NODE_DOWN, Cause.NODE_UNREACHABLE, Cause.UNKNOWN)


def required_actions(snapshot: Snapshot) -> Iterator[GuardianAction]:
    """Yield the recovery actions that an unfinished run needs, skipping rules whose evidence is stale or unreliable.

    The actions are not performed, and a cancelled run gets none. The module docstring lists the rules.
    """
    if snapshot.state.finished or snapshot.state.cancelled:
        return
    # Silence proves nothing if a group's events may be unreadable, or if there is no lighthouse to form a quorum.
    may_miss_events = snapshot.has_unreadable_logs or snapshot.may_lack_events or bool(snapshot.slurm.lighthouse_error)

    for job in snapshot.slurm.jobs:
        group = None if job.task is None else snapshot.state.groups.get(job.task)
        if group is None or snapshot.slurm.queried_at <= max(
            [group.latest_attempt.launched_at, *group.latest_attempt.action_times.values()]
        ):
            continue  # The Slurm status predates the group's latest launch or the latest action on it.
        yield from redundant_task_actions(snapshot, job, group)
        if not may_miss_events:
            yield from replacement_actions(snapshot, job, group)
        if job.state == "PENDING":
            yield from _actions_for_pending_task(snapshot, job, group)
        elif job.state in FAILED_STATES:
            yield from _actions_for_failed_task(snapshot, job, group)
        elif job.state == "RUNNING" and not may_miss_events:
            yield from _actions_for_silent_group(snapshot, job, group)

    for replica in {} if may_miss_events else overdue_groups(snapshot.state, snapshot.now):
        group = snapshot.state.groups[replica]
        # Skip a group that was requeued after the last Slurm query: Slurm is already stopping it.
        if snapshot.slurm.queried_at >= group.latest_attempt.action_times.get("requeue", 0.0):
            waited = snapshot.now - (snapshot.state.waiting.since or snapshot.now)
            yield _action_for_hung_group(
                snapshot, group, f"hung: did not join the quorum that others waited {waited:.0f} s for"
            )
    yield from _next_move_action(snapshot)
    yield from orphaned_replacement_actions(snapshot)


# -- Pending tasks ---------------------------------------------------------------------------


def _actions_for_pending_task(snapshot: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    """Yield an action, if needed, to resubmit or release a held task, skip its requeue delay or update exclusions."""
    if job.is_held_at_requeue_limit:
        yield GuardianAction("renew", group.replica, f"Slurm reports {job.reason}")
        return
    if job.reason in LAUNCH_FAILED_REASONS or (
        job.reason == REQUEUE_HELD_REASON and _is_held_after_failure(snapshot.state, group)
    ):
        yield GuardianAction("release", group.replica, f"Slurm reports {job.reason}")
        return

    avoid = nodes_to_avoid(snapshot, group)
    exclusion_note = f", excluding {', '.join(avoid)}" if avoid else ""
    if job.reason == BEGIN_TIME_REASON:
        if _is_in_requeue_delay(snapshot, job, group) and _has_previous_attempt_exited(snapshot, group):
            yield GuardianAction("start_now", group.replica, f"skipping Slurm's requeue delay{exclusion_note}", avoid)
    elif (group.excluded_nodes or group.attempt) and [*group.excluded_nodes] != avoid and not job.is_held:
        # The excluded nodes may be the only ones left, or the task had no requeue delay in which to set exclusions.
        yield GuardianAction("start_now", group.replica, f"its excluded nodes have changed{exclusion_note}", avoid)


def _is_held_after_failure(state: RunState, group: GroupStatus) -> bool:
    """Guess whether a held task failed and may be requeued, from the events of its group's latest attempt.

    If a user holds the task instead, its launcher reports that it was stopped.
    """
    was_killed = not group.latest_attempt.has_ended
    requested_requeue = group.requeue_requested_at > group.latest_attempt.launched_at
    return (was_killed or requested_requeue) and can_requeue_group(state, group)


def _is_in_requeue_delay(snapshot: Snapshot, job: Job, group: GroupStatus) -> bool:
    """Guess whether a pending task is in a requeue delay: it has run before and starts in under ten minutes.

    A later start time is assumed to be the user's choice.
    """
    delay = (time_in(job.start) or snapshot.now) - snapshot.now
    has_run = bool(group.attempt) or "requeue" in group.latest_attempt.action_times
    return has_run and delay < MAX_REQUEUE_DELAY_SECONDS


def _has_previous_attempt_exited(snapshot: Snapshot, group: GroupStatus) -> bool:
    """Guess whether a requeued group's old processes are gone, assuming so after a grace period or if a node is down.

    Slurm's requeue delay gives the node time to kill the old copy. A new copy that starts there too early may be killed
    along with it. A node that is down poses no such risk, because it receives no tasks.
    """
    nodes = snapshot.slurm.nodes
    incident = snapshot.state.unresolved_incident(group.replica)
    if incident is None:
        return group.replica not in snapshot.state.members
    if incident.cause not in UNCONFIRMED_EXIT_CAUSES:
        return True
    if any(name in nodes and not nodes[name].is_up for name in group.nodes):
        return True
    timeout = KILL_WAIT_SECONDS if incident.ended_at is None else EXIT_GRACE_SECONDS
    lost_at = incident.detected_at or incident.ended_at or incident.opened_at
    return snapshot.now - lost_at > timeout


# -- Failed tasks ----------------------------------------------------------------------------


def _actions_for_failed_task(snapshot: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    """Yield a ``requeue`` if a failed task should run again, avoiding its node if the launcher never started."""
    if should_requeue_task(snapshot.state, job):
        # If the launcher never started, no event marks the node as bad, so exclude it here.
        never_started = group.state in (GroupState.PENDING, GroupState.REQUEUED)
        yield GuardianAction(
            "requeue", group.replica, f"Slurm reports {job.state}", _launcher_hosts(job) if never_started else ()
        )


def _launcher_hosts(job: Job) -> list[str]:
    """Return the node of the task's launcher as a list, which is empty if the task has no node or is local."""
    return [first_host(job.node)] if job.node else []


# -- Silent groups ---------------------------------------------------------------------------


def _actions_for_silent_group(snapshot: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    """Yield a ``restart`` or ``requeue`` if a group has been silent for too long or has lost its launcher's node.

    The group's task is running. Silence is left alone if Slurm reports one of its nodes as unresponsive, if the group
    is waiting for the others, if it is being replaced after a probe, or if it is starting and may be training alone.
    """
    task_started_at = time_in(job.start) or 0.0
    launched_in_task = task_started_at < group.latest_attempt.launched_at
    if len(group.nodes) > 1 and launched_in_task and job.node and first_host(job.node) != group.host:
        yield GuardianAction("requeue", group.replica, f"{group.host} is lost, along with the group's launcher")
        return
    nodes = [snapshot.slurm.nodes[name] for name in group.nodes if name in snapshot.slurm.nodes]
    if not all(node.is_responding for node in nodes):
        return  # The launcher is unreachable.
    if group.replica in snapshot.state.waiting.requested:
        return  # The group is waiting for the others.

    seconds = snapshot.now - max(group.since, group.latest_attempt.grace_until, task_started_at)
    is_new_replacement = group.was_replaced and task_started_at > group.since and first_host(job.node) != group.host
    if group.latest_attempt.has_ended or group.state is GroupState.REQUEUED or is_new_replacement:
        # Slurm's Prolog may run checks or copy data for minutes before the task starts.
        never_started = task_started_at > group.since
        timeout = GROUP_START_TIMEOUT_SECONDS if never_started else STALE_TASK_TIMEOUT_SECONDS
        if seconds > timeout and can_requeue_group(snapshot.state, group):  # Otherwise its launcher restarts it.
            exclude = _launcher_hosts(job) if never_started else ()  # The node may lack the shared file system.
            yield GuardianAction(
                "requeue", group.replica, f"none of its processes has run for {seconds:.0f} s", exclude
            )

    elif group.state is GroupState.LOST:
        is_being_replaced = (
            snapshot.now - group.latest_attempt.action_times.get("probe", -math.inf) < STALE_TASK_TIMEOUT_SECONDS
        )
        if seconds > _silence_timeout(group) and not is_being_replaced:
            yield _action_for_hung_group(snapshot, group, f"stopped: silent for {seconds:.0f} s")

    elif (
        group.state is GroupState.STARTING
        and seconds > GROUP_START_TIMEOUT_SECONDS
        and not snapshot.state.may_train_alone
    ):
        yield _action_for_hung_group(snapshot, group, f"stuck: starting for {seconds:.0f} s")


def _silence_timeout(group: GroupStatus) -> float:
    """Return the seconds of silence allowed outside the quorum, which is longer for slow steps and the first step."""
    timeout = max(SILENCE_TIMEOUT_SECONDS, JOIN_TIMEOUT_STEPS * group.step_seconds)
    if group.latest_attempt.has_trained and group.step_seconds:
        return timeout
    return max(FIRST_STEP_TIMEOUT_SECONDS, timeout)  # It may be compiling or reading from a slow disk.


def _action_for_hung_group(snapshot: Snapshot, group: GroupStatus, why: str) -> GuardianAction:
    """Return a ``restart`` for a hung group, or a ``requeue`` if its launcher has ignored an earlier restart request.

    A requeue also requires that the group may be requeued and that it is its turn (see `_is_next_to_requeue`). The
    launcher restarts the group on the same node. The request is a file, so it never arrives if the node has lost the
    shared file system. After `RESTART_TIMEOUT_SECONDS`, Slurm is therefore asked to requeue the task. If Slurm rejects
    that, the two actions alternate.
    """
    attempt = group.latest_attempt
    restart_timed_out = snapshot.now - attempt.restart_pending_since > RESTART_TIMEOUT_SECONDS
    is_slurms_turn = attempt.action_times.get("requeue", 0.0) < attempt.action_times.get("restart", 0.0)
    if (
        restart_timed_out
        and is_slurms_turn
        and can_requeue_group(snapshot.state, group)
        and _is_next_to_requeue(snapshot, group)
    ):
        tasks = [job for job in snapshot.slurm.jobs if job.task == group.replica and job.state == "RUNNING"]
        if hosts := [host for job in tasks for host in _launcher_hosts(job)]:
            return GuardianAction(
                "requeue",
                group.replica,
                f"{why}, and the group's launcher did not respond to the restart request",
                hosts,
                Cause.HANG,
            )
    return GuardianAction("restart", group.replica, why)


def _is_next_to_requeue(snapshot: Snapshot, group: GroupStatus) -> bool:
    """Return True if it is this hung group's turn to be requeued.

    Of the groups with nodes, it must have waited longest for a restart, and no requeued peer may still be down. A
    requeued peer no longer counts as down once it has requested to join the quorum.

    If the file system is down on all nodes, no requeued group could start. Groups are therefore requeued one at a time,
    each after the previous one has rejoined.
    """
    groups = _groups_with_nodes(snapshot)
    down_states = (GroupState.LOST, GroupState.REQUEUED, GroupState.STARTING)
    requeued = [other for other in groups if other.requeues and other.state in down_states and other is not group]
    all_rejoined = all(other.replica in snapshot.state.waiting.requested for other in requeued)
    return all_rejoined and group is min(
        groups, key=lambda other: other.latest_attempt.restart_pending_since, default=None
    )


def _groups_with_nodes(snapshot: Snapshot) -> list[GroupStatus]:
    """Return the groups whose task has nodes or is pending until a start time (``BeginTime``).

    That wait is usually Slurm's requeue delay, but a start time that a user chose counts too. Other pending groups are
    omitted, because they may wait for days.
    """
    jobs = [
        job
        for job in snapshot.slurm.jobs
        if job.is_active and (job.state != "PENDING" or job.reason == BEGIN_TIME_REASON)
    ]
    return [snapshot.state.groups[job.task] for job in jobs if job.task in snapshot.state.groups]


# -- Moving groups off their nodes -----------------------------------------------------------


def _next_move_action(snapshot: Snapshot) -> Iterator[GuardianAction]:
    """Yield at most one move off a drained or unwanted node, only if all groups are training and a move looks safe.

    Groups move one at a time so that they can heal. Groups that are waiting for a node are not considered. No group
    moves under `launcher run`, or with torchft if it has no peer. A move that a user requested also waits while another
    group is waiting for a node, unless that group is held or surplus. A node in maintenance counts as drained, unless
    the run uses a reservation.
    """
    groups = _groups_with_nodes(snapshot)
    # A replica group needs a peer to heal from. A command without torchft resumes from its checkpoint instead.
    min_groups = 2 if snapshot.state.manifest.uses_torchft else 1
    if any(
        job.name_override for job in snapshot.slurm.jobs
    ):  # under `launcher run`, the signal would kill the job script
        return
    if len(groups) < min_groups or any(group.state is not GroupState.TRAINING for group in groups):
        return

    # The run may be using the maintenance reservation itself, to test the nodes.
    is_reserved = any(job.uses_reservation for job in snapshot.slurm.jobs)
    # If a group is already waiting for a node, a group that moves would have to wait too. Surplus groups are ignored,
    # because they are normally pending.
    waiting = [job for job in snapshot.slurm.jobs if job.state == "PENDING" and job.reason != BEGIN_TIME_REASON]
    may_find_node = all(job.is_held for job in waiting if job.task in range(snapshot.state.size))

    moving_first = sorted(groups, key=lambda group: "move" not in group.latest_attempt.action_times)
    for group in moving_first:
        nodes = [snapshot.slurm.nodes[name] for name in group.nodes if name in snapshot.slurm.nodes]
        must_free_node = any(node.is_drained or (node.is_in_maintenance and not is_reserved) for node in nodes)
        if must_free_node or (may_find_node and snapshot.state.nodes_to_leave(group)):
            yield GuardianAction("move", group.replica, f"away from {group.nodes_label}")
            return
