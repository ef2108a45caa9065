"""Choose the nodes that a replica group must not start on. All functions are pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property

from launcher.common.protocol.exit_causes import Cause
from launcher.slurm.slurm_records import Node
from launcher.tracking.state.avoided_nodes import BAD_NODE_WINDOW_SECONDS, retry_backoff
from launcher.tracking.state.group_state import GroupStatus
from launcher.tracking.state.incidents import Incident
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot

#: A node is considered bad if replica groups are lost on it this many times within the window.
BAD_NODE_LOSS_THRESHOLD = 3
#: Losses of different replica groups on one node within this many seconds count as one. So do repeated losses at the
#: same step.
SAME_LOSS_WINDOW_SECONDS = 60.0
#: Causes that are no evidence against the node.
NON_NODE_CAUSES = {
    Cause.CANCELLED,
    Cause.REQUEUED,
    Cause.PREEMPTED,
    Cause.TIME_LIMIT,
    Cause.KILL_REQUEST,
    Cause.LIGHTHOUSE_LOST,
    Cause.MOVED,
    Cause.MISMATCH,
    Cause.UNSAFE_RESUME,
}


class NodeExclusions:
    """Chooses exclusions for the groups of one snapshot, and evaluates the cluster only once for all of them."""

    def __init__(self, snapshot: Snapshot, blocked: Collection[str] = ()) -> None:
        """Store the ``blocked`` nodes, on which tasks are stuck. Each uses up one spare."""
        self._snapshot = snapshot
        self.blocked = blocked

    def for_group(self, group: GroupStatus, waiting_since: float = math.inf) -> list[str]:
        """Return the nodes to exclude when ``group`` restarts, limited by the spare nodes.

        Busy nodes count as spares, so a group that has waited for one since ``waiting_since`` may retry failed nodes.
        """
        snapshot = self._snapshot
        bad = self._bad_nodes(group, waiting_since)
        # With PrivateData=nodes, the number of spare nodes is unknown, so exclude as few as possible.
        if not snapshot.slurm.nodes or not bad:
            return sorted(set(bad) & set(group.nodes))
        suspects = {node for node, avoided in snapshot.state.nodes.avoided.items() if avoided.has_wrong_results}
        worst_first = sorted(dict.fromkeys(bad), key=lambda node: (node not in suspects, node not in group.nodes))
        usable = [node for node in worst_first if node not in self.blocked]
        blocked = [node for node in worst_first if node in self.blocked]
        return sorted(usable[: max(0, self._spares)] + blocked)

    def _bad_nodes(self, group: GroupStatus, waiting_since: float) -> list[str]:
        state = self._snapshot.state
        now = self._snapshot.now
        bad = [node for node, avoided in state.nodes.avoided.items() if avoided.is_excluded(now, waiting_since)]
        # A move may have waited for another node until the request had expired.
        for node in state.nodes.to_leave(group):
            if state.nodes.avoided[node]._replace(t=group.since).is_excluded(now, waiting_since):
                bad.append(node)
        for node, count in self._losses.most_common():
            backoff_seconds = retry_backoff(count - BAD_NODE_LOSS_THRESHOLD + 1)
            if count >= BAD_NODE_LOSS_THRESHOLD and now - waiting_since <= backoff_seconds:
                bad.append(node)
        return bad

    @cached_property
    def _losses(self) -> Counter[str]:
        return losses_by_node(self._snapshot.state, self._snapshot.now)

    @cached_property
    def _spares(self) -> int:
        nodes = self._snapshot.slurm.nodes
        return count_spare_nodes(self._snapshot) - sum(name in nodes and nodes[name].is_up for name in self.blocked)


def nodes_to_avoid(snapshot: Snapshot, group: GroupStatus) -> list[str]:
    return NodeExclusions(snapshot).for_group(group)


def losses_by_node(state: RunState, now: float) -> Counter[str]:
    """Count the recent losses of replica groups that are evidence against each node."""
    count: Counter[str] = Counter()
    last_counted: dict[str, Incident] = {}
    recent = [incident for incident in state.incidents if now - incident.first_symptom_at < BAD_NODE_WINDOW_SECONDS]
    for incident in sorted(recent, key=lambda incident: incident.first_symptom_at):
        is_node_suspect = not (incident.is_drill or incident.cause in NON_NODE_CAUSES or incident.is_stall)
        if not (incident.host and is_node_suspect):
            continue

        if previous := last_counted.get(incident.host):
            # One node failure can take down several groups, for example with the ddp method.
            is_same_loss = (
                incident.replica != previous.replica
                and incident.first_symptom_at - previous.first_symptom_at <= SAME_LOSS_WINDOW_SECONDS
            )
            # If the run has not advanced since the previous loss, the step may be at fault rather than the node.
            is_same_step = incident.lost_at_step == previous.lost_at_step
            if is_same_loss or is_same_step:
                continue
        last_counted[incident.host] = incident
        count[incident.host] += 1
    return count


def count_spare_nodes(snapshot: Snapshot) -> int:
    """Estimate the number of usable nodes, busy or idle, beyond those that the run requires."""
    state = snapshot.state
    # Surplus groups, which only use idle nodes, may be in another partition.
    regular_groups = [group for group in state.groups.values() if not state.is_surplus(group)]
    used = [node for group in regular_groups for node in snapshot.nodes_of(group)]
    gpus = min((node.gpus for node in used), default=0)
    groups_per_node = max(1, gpus) if state.manifest.method == "ddp" else 1
    nodes_per_group = max([state.manifest.min_nodes, *(group.required_nodes for group in regular_groups)])
    needed = math.ceil(state.size * nodes_per_group / groups_per_node)
    usable = equivalent_nodes(used, snapshot.slurm.nodes.values(), is_reserved=snapshot.uses_reservation)
    return max(0, len(usable) - needed)


def equivalent_nodes(used: Sequence[Node], nodes: Iterable[Node], *, is_reserved: bool) -> list[Node]:
    """Return the ``nodes`` that could host a run that now uses the nodes in ``used``."""
    if not used:
        return []
    gpus = min(node.gpus for node in used)
    gpu_types = {node.gpu_types for node in used}
    used_names = {node.name for node in used}
    usable = []
    for node in nodes:
        has_suitable_gpus = node.gpus >= gpus and node.gpu_types in gpu_types
        # A run in a reservation can move only to reserved nodes, and any other run only to unreserved nodes.
        is_allowed = node.name in used_names or node.state.startswith("resv") == is_reserved
        is_available = node.is_up if node.name in used_names else node.may_be_spare
        if is_available and has_suitable_gpus and is_allowed:
            usable.append(node)

    # Infer the partition as the one that contains all used nodes. If several do, assume the smallest.
    usable_by_partition = []
    for partition in set.intersection(*(set(node.partitions) for node in used)):
        usable_by_partition.append([node for node in usable if partition in node.partitions])
    return min(usable_by_partition, key=len, default=[])


def find_free_nodes(
    nodes: Sequence[Node],
    in_use: Collection[str],
    unwanted: Collection[str],
    states: Collection[str],
    *,
    is_reserved: bool,
) -> list[str] | None:
    """List the free nodes that could replace those in use, or return None if unknown."""
    used = [node for node in nodes if node.name in in_use]
    equivalent = equivalent_nodes(used, nodes, is_reserved=is_reserved)
    # Slurm appends a symbol to some states, such as "~" for a powered-down node.
    free = [node.name for node in equivalent if node.name not in unwanted and node.state.rstrip("~#+") in states]
    return free if used else None
