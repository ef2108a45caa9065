"""Detect replica groups that cannot start because nodes are out of service. All functions are pure."""

from __future__ import annotations

from typing import NamedTuple

from launcher.slurm.slurm_records import Job, Node
from launcher.tracking.pending_tasks import is_awaiting_scheduler, is_waiting_for_nodes
from launcher.tracking.state.group_state import GroupStatus
from launcher.tracking.state.snapshot import Snapshot


class NodeShortage(NamedTuple):
    """A message that names the waiting groups and the nodes to resume."""

    message: str
    has_other_nodes: bool
    """Whether the groups can also start once other jobs release their nodes."""


class _Task(NamedTuple):
    job: Job
    group: GroupStatus


def find_node_shortage(snapshot: Snapshot) -> NodeShortage | None:
    """Detect pending groups that could start if a down or drained node were resumed."""
    state = snapshot.state
    tasks = [_Task(job, state.group(job.task)) for job in snapshot.slurm.jobs if job.task is not None]
    pending = [task for task in tasks if _should_start(snapshot, task)]
    if not pending or state.cancelled or state.reached_last_step:
        return None

    nodes = _nodes_in_partitions(snapshot, tasks)
    has_other_nodes = _count_other_nodes(nodes, tasks) >= max(1, state.manifest.min_nodes)
    waiting = _groups_without_free_node(pending, nodes, has_other_nodes=has_other_nodes)

    out_of_service = [node.name for node in nodes if node.is_drained or node.state.startswith("down")]
    previous_nodes = {name for group in waiting for name in group.nodes}
    to_resume = [name for name in out_of_service if name in previous_nodes]
    if not to_resume and not has_other_nodes:
        to_resume = out_of_service[: len(waiting) * state.manifest.nodes_per_group]
    if not to_resume:
        return None
    return _describe_shortage(waiting, to_resume, has_other_nodes=has_other_nodes)


def _should_start(snapshot: Snapshot, task: _Task) -> bool:
    is_expected_to_wait = task.job.is_held or snapshot.state.is_surplus(task.group)
    return task.job.state == "PENDING" and not is_expected_to_wait


def _nodes_in_partitions(snapshot: Snapshot, tasks: list[_Task]) -> list[Node]:
    """Return the nodes that share a partition with one of the run's nodes."""
    used = [node for task in tasks for node in snapshot.nodes_of(task.group)]
    partitions = {partition for node in used for partition in node.partitions}
    return [node for node in snapshot.slurm.nodes.values() if partitions.intersection(node.partitions)]


def _count_other_nodes(nodes: list[Node], tasks: list[_Task]) -> int:
    """Count the working nodes that the run does not occupy."""
    running = [group for job, group in tasks if job.state == "RUNNING"]
    occupied = {name for group in running for name in group.nodes}
    return sum(node.may_be_spare and node.name not in occupied for node in nodes)


def _groups_without_free_node(pending: list[_Task], nodes: list[Node], *, has_other_nodes: bool) -> list[GroupStatus]:
    has_partly_free_node = any(node.state.startswith("mix") for node in nodes)
    is_full = not has_other_nodes and not has_partly_free_node
    waiting = []
    for job, group in pending:
        will_find_no_node = is_full and is_awaiting_scheduler(job.reason)
        if is_waiting_for_nodes(job.reason) or will_find_no_node:
            waiting.append(group)
    return waiting


def _describe_shortage(waiting: list[GroupStatus], to_resume: list[str], *, has_other_nodes: bool) -> NodeShortage:
    who = waiting[0].name if len(waiting) == 1 else f"{len(waiting)} replica groups"
    names = ",".join(to_resume)
    action = "Wait for another job to end, or resume" if has_other_nodes else "Resume"
    message = (
        f"no node is available for {who}, and {names} {'are' if to_resume[1:] else 'is'} out of service (`sinfo -R` "
        f"shows why). {action} {names} once healthy, as an administrator: "
        f"`scontrol update NodeName={names} State=RESUME`"
    )
    return NodeShortage(message, has_other_nodes)
