"""Which nodes a replica group must not start on. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence

from launcher.common.exit_causes import Cause
from launcher.monitor.state.group_state import GroupStatus
from launcher.monitor.state.incidents import Incident
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import Snapshot
from launcher.slurm import Node

#: Losses on one node within so many seconds that are too many.
BAD_NODE_LOSS_THRESHOLD = 3
BAD_NODE_WINDOW_SECONDS = 1800.0
#: If several replica groups of one node are lost within so many seconds, or one again and again at the same step, this
#: counts as one loss.
SAME_LOSS_WINDOW_SECONDS = 60.0
#: Causes of a loss that say nothing about its node.
NON_NODE_CAUSES = {
    Cause.CANCELLED,
    Cause.REQUEUED,
    Cause.PREEMPTED,
    Cause.TIME_LIMIT,
    Cause.KILL_REQUEST,
    Cause.LIGHTHOUSE_LOST,
    Cause.MOVED,
}


def nodes_to_avoid(seen: Snapshot, group: GroupStatus) -> list[str]:
    """Nodes that a group must not start on: never so many that the run could not have all its nodes."""
    lost_often = [
        node for node, losses in losses_by_node(seen.state, seen.now).most_common() if losses >= BAD_NODE_LOSS_THRESHOLD
    ]
    unfit = [*seen.state.avoided_nodes.items(), *group.vacated_nodes.items()]
    bad = [node for node, t in unfit if seen.now - t < BAD_NODE_WINDOW_SECONDS] + lost_often
    if not seen.slurm.nodes:  # PrivateData=nodes: the number of spare nodes is unknown, so exclude as few as possible
        return sorted({*bad} & {*group.nodes})
    its_last_ones_first = sorted(dict.fromkeys(bad), key=lambda node: node not in group.nodes)
    return sorted(its_last_ones_first[: count_spare_nodes(seen)])


def losses_by_node(state: RunState, now: float) -> Counter[str]:
    """How often replica groups were lost lately on each node, for a reason that may lie there."""
    count = Counter[str]()
    last_counted: dict[str, Incident] = {}
    lately = [incident for incident in state.incidents if now - incident.first_sign < BAD_NODE_WINDOW_SECONDS]
    for incident in sorted(lately, key=lambda incident: incident.first_sign):
        if not incident.host or incident.is_drill or incident.cause in NON_NODE_CAUSES:
            continue

        if before := last_counted.get(incident.host):
            # Several groups may be lost with their node, as with the method ddp.
            is_same_loss = (
                incident.replica != before.replica
                and incident.first_sign - before.first_sign <= SAME_LOSS_WINDOW_SECONDS
            )
            # If the run has not come further since, the step may be to blame, and no node.
            is_same_step = incident.lost_at_step == before.lost_at_step
            if is_same_loss or is_same_step:
                continue
        last_counted[incident.host] = incident
        count[incident.host] += 1
    return count


def count_spare_nodes(seen: Snapshot) -> int:
    """How many nodes the run can do without, and still train."""
    state = seen.state
    # Groups that are there only for idle nodes may be in another partition.
    lasting = [group for group in state.groups.values() if not state.is_surplus(group)]
    used = [seen.slurm.nodes[name] for group in lasting for name in group.nodes if name in seen.slurm.nodes]
    gpus = min((node.gpus for node in used), default=0)
    groups_per_node = max(1, gpus) if state.manifest.method == "ddp" else 1
    nodes_of_group = max([state.manifest.min_nodes, *(group.required_nodes for group in lasting)])
    needed = math.ceil(state.size * nodes_of_group / groups_per_node)
    is_reserved = any(job.uses_reservation for job in seen.slurm.jobs)
    return max(0, len(equivalent_nodes(used, seen.slurm.nodes.values(), is_reserved=is_reserved)) - needed)


def equivalent_nodes(used: Sequence[Node], nodes: Iterable[Node], *, is_reserved: bool) -> list[Node]:
    """Nodes on which groups may start that are on some now, also these: they are up, and have the same GPUs. If the run
    uses a reservation (``is_reserved``), that has nodes of its own, which are for nobody else."""
    gpus = min((node.gpus for node in used), default=0)
    gpu_types = {node.gpu_types for node in used}
    usable = [
        node
        for node in nodes
        if node.is_up
        and node.gpus >= gpus
        and node.gpu_types in gpu_types
        and (node in used or node.state.startswith("resv") == is_reserved)
    ]
    # The partition is the one with all nodes on which the groups are. Of several, the smallest one counts.
    partitions = set.intersection(*(set(node.partitions) for node in used)) if used else set()
    return min(([node for node in usable if each in node.partitions] for each in partitions), key=len, default=[])
