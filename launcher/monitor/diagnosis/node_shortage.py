"""Detect replica groups that cannot start because nodes are out of service. All functions are pure."""

from __future__ import annotations

from typing import NamedTuple

from launcher.monitor.diagnosis.pending_tasks import is_waiting_for_nodes
from launcher.monitor.state.snapshot import Snapshot


class NodeShortage(NamedTuple):
    """A message that names the waiting groups and the nodes to resume."""

    message: str
    has_other_nodes: bool
    """Whether the groups can also start once other jobs release their nodes."""


def find_node_shortage(snapshot: Snapshot) -> NodeShortage | None:
    """Return the shortage if pending groups have no free node, and resuming a down or drained node would help."""
    state, nodes = snapshot.state, snapshot.slurm.nodes
    tasks = [(job, state.group(job.task)) for job in snapshot.slurm.jobs if job.task is not None]
    pending = [(job, g) for job, g in tasks if job.state == "PENDING" and not (job.is_held or state.is_surplus(g))]
    if not pending or state.cancelled or state.reached_last_step:
        return None

    used = [nodes[name] for _, group in tasks for name in group.nodes if name in nodes]
    partitions = {partition for node in used for partition in node.partitions}
    candidates = [node for node in nodes.values() if partitions.intersection(node.partitions)]
    occupied = {name for job, group in tasks if job.state == "RUNNING" for name in group.nodes}
    others = [node for node in candidates if node.is_up and node.name not in occupied]
    has_other_nodes = len(others) >= max(1, state.manifest.min_nodes)

    # During the requeue delay, Slurm's reason does not show whether a node is free.
    is_full = not has_other_nodes and not any(node.state.startswith("mix") for node in candidates)
    waiting = [g for job, g in pending if is_waiting_for_nodes(job.reason) or (is_full and job.reason == "BeginTime")]
    broken = [node.name for node in candidates if node.is_drained or node.state.startswith("down")]
    lost = [name for name in broken if any(name in group.nodes for group in waiting)]
    to_resume = lost or ([] if has_other_nodes else broken[: len(waiting) * state.manifest.nodes_per_group])
    if not to_resume:
        return None

    who = waiting[0].name if len(waiting) == 1 else f"{len(waiting)} replica groups"
    names = ",".join(to_resume)
    action = "Wait for another job to end, or resume" if has_other_nodes else "Resume"
    message = (
        f"no node is available for {who}, and {names} {'are' if to_resume[1:] else 'is'} out of service (`sinfo -R` "
        f"shows why). {action} {names} once healthy, as an administrator: "
        f"`scontrol update NodeName={names} State=RESUME`"
    )
    return NodeShortage(message, has_other_nodes)
