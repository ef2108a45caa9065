"""Decide when a pending task may use the nodes that `submit` excluded because they failed in earlier runs.

A group on a node that fails often is more useful than no group. The rule keeps these invariants, which
`tests/simulation/test_histories.py` checks on random histories:

- Such a node does not stay idle while a group waits for a node.
- A task keeps the exclusion while it can start on another node.
- A node that the user excluded stays excluded.

All functions are pure.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from launcher.slurm.slurm_records import Job, Node
from launcher.tracking.exclusions import equivalent_nodes
from launcher.tracking.pending_tasks import is_waiting_for_nodes
from launcher.tracking.state.group_state import GroupStatus
from launcher.tracking.state.snapshot import Snapshot


class TaskExclusions(NamedTuple):
    """The nodes that a pending task excludes in Slurm."""

    nodes: frozenset[str]
    bad_nodes: frozenset[str]
    """The excluded nodes that `submit` added for their failures in earlier runs."""


def nodes_to_readmit(
    snapshot: Snapshot, group: GroupStatus, task: Job, exclusions: TaskExclusions, avoided: Collection[str]
) -> list[str]:
    """Return the bad nodes whose exclusion keeps ``task`` waiting, except those ``avoided`` for faults in this run."""
    lacks_nodes = is_waiting_for_nodes(task.reason) or task.reason == "BadConstraints"
    if not lacks_nodes or not exclusions.bad_nodes:
        return []
    nodes = snapshot.slurm.nodes
    candidates = [nodes[name] for name in sorted(exclusions.bad_nodes.difference(avoided)) if name in nodes]
    suitable = equivalent_nodes(
        snapshot.nodes_of(group) or candidates,
        nodes.values(),
        is_reserved=snapshot.uses_reservation,
    )
    others = _other_nodes(snapshot, suitable, exclusions.nodes)

    needed = max(snapshot.state.manifest.min_nodes, group.required_nodes)
    free_others = sum(map(_may_be_free, others))
    free_candidates = sum(map(_may_be_free, candidates))
    has_no_alternative = len(others) < needed
    # With any reason but Priority, Slurm has already rejected the free nodes.
    may_start_elsewhere = free_others >= needed and task.reason == "Priority"
    could_start_now = free_candidates > 0 and free_others + free_candidates >= needed and not may_start_elsewhere
    if has_no_alternative or could_start_now:
        return [node.name for node in candidates if node.is_up]
    return []


def _other_nodes(snapshot: Snapshot, nodes: list[Node], excluded: frozenset[str]) -> list[Node]:
    """Return the ``nodes`` that a task can get once other jobs have ended."""
    running = [group for group in snapshot.state.groups.values() if group.is_running]
    unavailable = excluded.union(name for group in running for name in group.nodes)
    return [node for node in nodes if node.is_responding and node.name not in unavailable]


def _may_be_free(node: Node) -> bool:
    return node.is_responding and node.state.startswith(("idle", "resv", "plnd", "mix"))
