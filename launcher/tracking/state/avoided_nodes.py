"""Track the nodes that replica groups avoid, and when a group that finds no other node may retry one.

The rules keep these invariants, which `tests/unit/tracking/state/test_avoided_nodes.py` checks on random histories:

1. Only a failure that may pass allows an early retry. A user's request or a failing GPU holds for the entire window.
2. A node that is suspected of wrong results is avoided for the rest of the run.
3. Retries use up a group's ten requeues no sooner than ten full windows would.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from launcher.tracking.state.group_state import GroupStatus

#: How long a node is avoided, and the period in which its losses are counted.
BAD_NODE_WINDOW_SECONDS = 1800.0
#: How long a group waits for another node before it retries one that has failed.
RETRY_BACKOFF_SECONDS = 300.0
#: Each failed retry multiplies that wait, because it costs a requeue, the group's place in the queue and often a pause.
BACKOFF_FACTOR = 1.4
#: The wait stops growing after this many failures.
MAX_COUNTED_FAILURES = 10
#: Identical failures of one node count once within this window.
FAILURE_DEDUP_SECONDS = 3600.0


class AvoidedNode(NamedTuple):
    """Since when a node is avoided, and why."""

    t: float
    failures: int = 0
    """Consecutive failures that may pass, or 0 if the node is avoided for another reason."""
    has_wrong_results: bool = False

    @property
    def backoff_seconds(self) -> float:
        return retry_backoff(self.failures) if self.failures else 0.0

    @property
    def expires_at(self) -> float:
        if self.has_wrong_results:
            return math.inf
        return self.t + max(BAD_NODE_WINDOW_SECONDS, self.backoff_seconds)

    def is_excluded(self, now: float, waiting_since: float) -> bool:
        """Return True if a group that has waited for other nodes since ``waiting_since`` must not use this one."""
        waited_seconds = now - max(self.t, waiting_since)
        may_retry = self.failures > 0 and waited_seconds > self.backoff_seconds
        return now < self.expires_at and not may_retry


def retry_backoff(failures: int) -> float:
    """Return how many seconds a group waits before it retries a node that has failed this often."""
    return RETRY_BACKOFF_SECONDS * BACKOFF_FACTOR ** (min(failures, MAX_COUNTED_FAILURES) - 1)


def after_failure(previous: AvoidedNode | None, t: float) -> AvoidedNode:
    """Record a failure from which the node may recover by itself."""
    if previous is None or t > previous.expires_at + BAD_NODE_WINDOW_SECONDS:
        return AvoidedNode(t, failures=1)
    has_other_reason = not previous.failures and t < previous.expires_at
    is_same_fault = t - previous.t < RETRY_BACKOFF_SECONDS  # For example, several groups share the node.
    if has_other_reason or is_same_fault:
        return previous._replace(t=t)
    return AvoidedNode(t, failures=previous.failures + 1)


def after_request(previous: AvoidedNode | None, t: float) -> AvoidedNode:
    """Record that a user or the GPU driver wants the node vacated."""
    return AvoidedNode(t, has_wrong_results=previous is not None and previous.has_wrong_results)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFailure:
    """A failure of a replica group that a node caused or may have caused."""

    node: str
    t: float
    why: str
    replica: int
    is_certain: bool
    """Whether Slurm or the GPU driver confirmed the fault. Otherwise, the cause may be the script, or a health check
    that fails on every node."""


@dataclass(slots=True)
class NodeHistory:
    """The nodes that this run avoids, and the failures that later runs learn from."""

    avoided: dict[str, AvoidedNode] = field(default_factory=dict)
    failures: list[NodeFailure] = field(default_factory=list)

    def to_leave(self, group: GroupStatus) -> list[str]:
        """Return the group's nodes that were marked to be avoided since its placement."""
        return [node for node in group.nodes if node in self.avoided and self.avoided[node].t > group.placed_at]

    def avoid_after_failure(self, node: str, t: float) -> None:
        self.avoided[node] = after_failure(self.avoided.get(node), t)

    def vacate(self, node: str, t: float) -> None:
        self.avoided[node] = after_request(self.avoided.get(node), t)

    def record_failure(self, node: str, group: GroupStatus, t: float, why: str, *, is_certain: bool) -> None:
        recent = [known for known in self.failures if t - known.t < FAILURE_DEDUP_SECONDS]
        is_duplicate = any(known.node == node and known.why == why for known in recent)
        if not is_duplicate:
            self.failures.append(NodeFailure(node=node, t=t, why=why, replica=group.replica, is_certain=is_certain))
