"""Keep a requeued task off a node that was just marked down. All functions are pure.

Slurm does not wait for a node that is down to terminate the task and run the Epilog. If the node is resumed in the
meantime and receives the task again, slurmd reports "Duplicate jobid" and Slurm drains the node. Slurm's requeue delay
prevents that, so the guardian skips the delay only if it can exclude the node.
"""

from __future__ import annotations

from launcher.common.protocol.exit_causes import Cause
from launcher.monitor.diagnosis.exclusions import equivalent_nodes
from launcher.monitor.state.group_state import GroupStatus
from launcher.monitor.state.snapshot import Snapshot
from launcher.slurm.slurm_records import Job

#: Time allowed for a node that was marked down to terminate a task. This covers Slurm's default KillWait and an Epilog.
TEARDOWN_SECONDS = 60.0


def nodes_in_teardown(snapshot: Snapshot, group: GroupStatus, task: Job) -> set[str]:
    """Return the nodes that may still be terminating the previous run of a pending ``task``, unknown to Slurm.

    If a node failure requeued the task but no node is down any longer, any of the group's nodes may be affected.
    """
    if task.state != "PENDING" or snapshot.now - task.state_since > TEARDOWN_SECONDS:
        return set()
    nodes = [snapshot.slurm.nodes[name] for name in group.nodes if name in snapshot.slurm.nodes]
    incident = snapshot.state.unresolved_incident(group.replica)
    if not (incident and incident.cause is Cause.NODE_DOWN):
        return {node.name for node in nodes if node.state.startswith("down")}
    down = {node.name for node in nodes if not node.is_up}
    return down or {*group.excluded_nodes}.intersection(group.nodes) or {*group.nodes}


def has_unused_node(snapshot: Snapshot) -> bool:
    """Return True if a suitable node, busy or idle, belongs to none of the run's groups, or if Slurm lists no nodes."""
    nodes = snapshot.slurm.nodes
    used = {name for group in snapshot.state.groups.values() for name in group.nodes if name in nodes}
    is_reserved = any(job.uses_reservation for job in snapshot.slurm.jobs)
    suitable = equivalent_nodes([nodes[name] for name in used], nodes.values(), is_reserved=is_reserved)
    return not used or any(node.name not in used for node in suitable)
