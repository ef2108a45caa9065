"""What a run needs from its guardian now. Pure: `needed` decides by a `Snapshot` alone.

| what it sees | what the run needs |
|---|---|
| a requeued task waits for Slurm's delay | ``start_now``, and not on bad nodes |
| a task is held because a node refused it | ``release`` |
| nodes refused a task so often that only an administrator can release it | ``renew``: a new task for the group |
| a task failed or was ended, and its launcher could not requeue it | ``requeue`` |
| a group trains on a node that is drained, or that a person wants back | ``move`` to another node |
| others wait too long for a group, or it is silent while its task runs | ``restart`` |
| its launcher does not obey that, as on a node that has lost the shared disk | ``requeue`` |
| a task has lost the node of its launcher, and keeps the others | ``requeue`` |
| a node is unreachable, or a task is stuck in ``COMPLETING`` | ``probe``, ``replace``, ``cancel``: `replacements.py` |

What cannot be seen is not acted on.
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

#: Seconds for which a group may be silent while its task runs: out of the quorum, and while it starts.
SILENCE_TIMEOUT_SECONDS = 20.0
GROUP_START_TIMEOUT_SECONDS = 900.0
#: Seconds for a launcher to end a group that is to restart. It asks all ranks what they do, and waits up to 10 s for
#: each killed one to be gone. If the order does not reach it, its disk may be back by then.
RESTART_TIMEOUT_SECONDS = 300.0
#: Seconds after which Slurm is not believed that it still runs a task that has ended: it may have lost that.
STALE_TASK_TIMEOUT_SECONDS = 120.0
#: Seconds for a node to end the old copy of a group after its launcher's last word.
EXIT_GRACE_SECONDS = 3.0
#: Seconds for that if its launcher said nothing: Slurm's KillWait.
KILL_WAIT_SECONDS = 35.0
#: Seconds up to which a waiting time can be Slurm's own, and not one that a person chose.
MAX_REQUEUE_DELAY_SECONDS = 600.0
#: Slurm's reason when a task waits for its requeue delay.
BEGIN_TIME_REASON = "BeginTime"
#: Slurm's reason when a node refused a task, because the last copy there had not quite ended.
LAUNCH_FAILED_REASONS = ("launch failed requeued held", "user env retrieval failed requeued held")
#: Slurm's reason after a failure, if the task was submitted with ``--requeue=expedite``. Or a person has held it.
REQUEUE_HELD_REASON = "job requeued in held state"
#: Causes of a loss after which the old copy may live on.
UNCONFIRMED_EXIT_CAUSES = (Cause.NODE_DOWN, Cause.NODE_UNREACHABLE, Cause.UNKNOWN)


def required_actions(seen: Snapshot) -> Iterator[GuardianAction]:
    if seen.state.finished or seen.state.cancelled:
        return
    # A group may have said something that cannot be read, or has no lighthouse to give it a quorum.
    misses_news = seen.has_unreadable_logs or seen.may_lack_events or bool(seen.slurm.lighthouse_error)

    for job in seen.slurm.jobs:
        group = None if job.task is None else seen.state.groups.get(job.task)
        if group is None or seen.slurm.queried_at <= max(
            [group.latest_attempt.launched_at, *group.latest_attempt.action_times.values()]
        ):
            continue  # Slurm was not asked since the last start of the group, or since something was done for it
        yield from redundant_task_actions(seen, job, group)
        if not misses_news:
            yield from replacement_actions(seen, job, group)
        if job.state == "PENDING":
            yield from _actions_for_pending_task(seen, job, group)
        elif job.state in FAILED_STATES:
            yield from _actions_for_failed_task(seen, job, group)
        elif job.state == "RUNNING" and not misses_news:
            yield from _actions_for_silent_group(seen, job, group)

    for replica in {} if misses_news else overdue_groups(seen.state, seen.now):
        group = seen.state.groups[replica]
        if seen.slurm.queried_at >= group.latest_attempt.action_times.get(
            "requeue", 0.0
        ):  # else Slurm ends it just now
            waited = seen.now - (seen.state.waiting.since or seen.now)
            yield _action_for_hung_group(
                seen, group, f"hung: did not join the quorum that others waited {waited:.0f} s for"
            )
    yield from _next_move_action(seen)
    yield from orphaned_replacement_actions(seen)


# -- a task that waits -----------------------------------------------------------------------


def _actions_for_pending_task(seen: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    if job.is_held_at_requeue_limit:
        yield GuardianAction("renew", group.replica, f"Slurm says {job.reason}")
        return
    if job.reason in LAUNCH_FAILED_REASONS or (
        job.reason == REQUEUE_HELD_REASON and _is_held_after_failure(seen.state, group)
    ):
        yield GuardianAction("release", group.replica, f"Slurm says {job.reason}")
        return

    avoid = nodes_to_avoid(seen, group)
    without = f", without {', '.join(avoid)}" if avoid else ""
    if job.reason == BEGIN_TIME_REASON:
        if _is_in_requeue_delay(seen, job, group) and _has_previous_attempt_exited(seen, group):
            yield GuardianAction("start_now", group.replica, f"Slurm's requeue delay is cut short{without}", avoid)
    elif (group.excluded_nodes or group.attempt) and [*group.excluded_nodes] != avoid and not job.is_held:
        # The excluded nodes may be the only ones left. Or the task never had a requeue delay in which to exclude any.
        yield GuardianAction("start_now", group.replica, f"its excluded nodes have changed{without}", avoid)


def _is_held_after_failure(state: RunState, group: GroupStatus) -> bool:
    """Whether a task was held because it has failed. If a person does that, its launcher says that it was stopped."""
    was_killed = not group.latest_attempt.has_ended
    wants_to_come_back = group.requeue_requested_at > group.latest_attempt.launched_at
    return (was_killed or wants_to_come_back) and can_requeue_group(state, group)


def _is_in_requeue_delay(seen: Snapshot, job: Job, group: GroupStatus) -> bool:
    """Whether a task waits because it was requeued, and not because a person has chosen a time."""
    delay = (time_in(job.start) or seen.now) - seen.now
    has_run = bool(group.attempt) or "requeue" in group.latest_attempt.action_times
    return has_run and delay < MAX_REQUEUE_DELAY_SECONDS


def _has_previous_attempt_exited(seen: Snapshot, group: GroupStatus) -> bool:
    """Whether the old copy of a lost group has ended.

    Slurm's delay gives a node the time for that. A new copy that comes there before may be ended with the old
    one. A node that is down gets no task.
    """
    nodes = seen.slurm.nodes
    incident = seen.state.unresolved_incident(group.replica)
    if incident is None:
        return group.replica not in seen.state.members
    if incident.cause not in UNCONFIRMED_EXIT_CAUSES:
        return True
    if any(name in nodes and not nodes[name].is_up for name in group.nodes):
        return True
    patience = KILL_WAIT_SECONDS if incident.ended_at is None else EXIT_GRACE_SECONDS
    lost_at = incident.detected_at or incident.ended_at or incident.opened_at
    return seen.now - lost_at > patience


# -- a task that has failed ------------------------------------------------------------------


def _actions_for_failed_task(seen: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    if should_requeue_task(seen.state, job):
        # If its launcher did not even start there, nothing else tells of that node.
        never_started = group.state in (GroupState.PENDING, GroupState.REQUEUED)
        yield GuardianAction(
            "requeue", group.replica, f"Slurm says {job.state}", _launcher_hosts(job) if never_started else ()
        )


def _launcher_hosts(job: Job) -> list[str]:
    """The node of a task on which its launcher runs; none if it has no node, or there is no Slurm."""
    return [first_host(job.node)] if job.node else []


# -- a group that says nothing ---------------------------------------------------------------


def _actions_for_silent_group(seen: Snapshot, job: Job, group: GroupStatus) -> Iterator[GuardianAction]:
    """The task of a group runs in Slurm, and the group sends no events."""
    task_began = time_in(job.start) or 0.0
    began_there = task_began < group.latest_attempt.launched_at
    if len(group.nodes) > 1 and began_there and job.node and first_host(job.node) != group.host:
        yield GuardianAction("requeue", group.replica, f"{group.host} is lost, and its launcher with it")
        return
    nodes = [seen.slurm.nodes[name] for name in group.nodes if name in seen.slurm.nodes]
    if not all(node.is_responding for node in nodes):
        return  # its launcher cannot be reached
    if group.replica in seen.state.waiting.requested:
        return  # it waits for the others

    seconds = seen.now - max(group.since, group.latest_attempt.grace_until, task_began)
    is_new_replacement = group.was_replaced and task_began > group.since and first_host(job.node) != group.host
    if group.latest_attempt.has_ended or group.state is GroupState.REQUEUED or is_new_replacement:
        # Before a task begins, its node may run checks or copy data for minutes: Slurm's Prolog.
        never_started = task_began > group.since
        patience = GROUP_START_TIMEOUT_SECONDS if never_started else STALE_TASK_TIMEOUT_SECONDS
        if seconds > patience and can_requeue_group(seen.state, group):  # else its launcher starts it again
            exclude = _launcher_hosts(job) if never_started else ()  # it may lack the shared disk
            yield GuardianAction("requeue", group.replica, f"nothing of it has run for {seconds:.0f} s", exclude)

    elif group.state is GroupState.LOST:
        is_being_replaced = (
            seen.now - group.latest_attempt.action_times.get("probe", -math.inf) < STALE_TASK_TIMEOUT_SECONDS
        )
        if seconds > _silence_timeout(group) and not is_being_replaced:
            yield _action_for_hung_group(seen, group, f"stopped: silent for {seconds:.0f} s")

    elif (
        group.state is GroupState.STARTING and seconds > GROUP_START_TIMEOUT_SECONDS and not seen.state.may_train_alone
    ):
        yield _action_for_hung_group(seen, group, f"stuck: starting for {seconds:.0f} s")


def _silence_timeout(group: GroupStatus) -> float:
    """Seconds for which a group may say nothing that is not in the quorum, though it should be."""
    patience = max(SILENCE_TIMEOUT_SECONDS, JOIN_TIMEOUT_STEPS * group.step_seconds)
    if group.latest_attempt.has_trained and group.step_seconds:
        return patience
    return max(FIRST_STEP_TIMEOUT_SECONDS, patience)  # it may compile, or read from a slow disk


def _action_for_hung_group(seen: Snapshot, group: GroupStatus, why: str) -> GuardianAction:
    """Have a group that hangs start again.

    Its launcher does that, on the same node. If it does not obey, Slurm ends the task: the order is a file, and the
    node may have lost the shared disk. If Slurm refuses, both are tried in turn.
    """
    start = group.latest_attempt
    does_not_obey = seen.now - start.restart_pending_since > RESTART_TIMEOUT_SECONDS
    is_slurms_turn = start.action_times.get("requeue", 0.0) < start.action_times.get("restart", 0.0)
    if does_not_obey and is_slurms_turn and can_requeue_group(seen.state, group) and _is_next_to_requeue(seen, group):
        tasks = [job for job in seen.slurm.jobs if job.task == group.replica and job.state == "RUNNING"]
        if hosts := [host for job in tasks for host in _launcher_hosts(job)]:
            return GuardianAction("requeue", group.replica, f"{why}, and its launcher does not obey", hosts, Cause.HANG)
    return GuardianAction("restart", group.replica, why)


def _is_next_to_requeue(seen: Snapshot, group: GroupStatus) -> bool:
    """Whether Slurm may end this one of several groups that do not obey.

    If the disk is away for all nodes, none of them could start again. So the next one is ended when the one before is
    back.
    """
    groups = _groups_with_nodes(seen)
    away = (GroupState.LOST, GroupState.REQUEUED, GroupState.STARTING)
    requeued = [other for other in groups if other.requeues and other.state in away and other is not group]
    all_are_back = all(other.replica in seen.state.waiting.requested for other in requeued)
    return all_are_back and group is min(
        groups, key=lambda other: other.latest_attempt.restart_pending_since, default=None
    )


def _groups_with_nodes(seen: Snapshot) -> list[GroupStatus]:
    """Groups that have nodes, or get them in a moment. One that waits for a free node may wait for days."""
    jobs = [
        job for job in seen.slurm.jobs if job.is_active and (job.state != "PENDING" or job.reason == BEGIN_TIME_REASON)
    ]
    return [seen.state.groups[job.task] for job in jobs if job.task in seen.state.groups]


# -- a group that must leave its node --------------------------------------------------------


def _next_move_action(seen: Snapshot) -> Iterator[GuardianAction]:
    """The next group that must leave its node. One moves at a time, and heals from the others."""
    groups = _groups_with_nodes(seen)
    # A replica group needs a peer to heal from. A command without torchft resumes from its checkpoint instead.
    min_groups = 2 if seen.state.manifest.uses_torchft else 1
    if any(job.name_override for job in seen.slurm.jobs):  # under `launcher run`, the signal would kill the job script
        return
    if len(groups) < min_groups or any(group.state is not GroupState.TRAINING for group in groups):
        return

    # A run may use a reservation for maintenance itself, to test the nodes.
    is_reserved = any(job.uses_reservation for job in seen.slurm.jobs)
    # Without a free node, a group that leaves its node would wait, too. (Groups that are there only for idle nodes
    # always wait.)
    waiting = [job for job in seen.slurm.jobs if job.state == "PENDING" and job.reason != BEGIN_TIME_REASON]
    may_find_node = all(job.is_held for job in waiting if job.task in range(seen.state.size))

    those_that_move_first = sorted(groups, key=lambda group: "move" not in group.latest_attempt.action_times)
    for group in those_that_move_first:
        nodes = [seen.slurm.nodes[name] for name in group.nodes if name in seen.slurm.nodes]
        must_free_node = any(node.is_drained or (node.is_in_maintenance and not is_reserved) for node in nodes)
        if must_free_node or (may_find_node and seen.state.nodes_to_leave(group)):
            yield GuardianAction("move", group.replica, f"away from {group.nodes_label}")
            return
