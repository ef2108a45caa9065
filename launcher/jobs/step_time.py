"""Model the time of a failure-free step: compute time, time spent waiting for gradients, and ways to reduce the wait.

docs/guides/network.md gives the formula.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

#: Time per gradient exchange for all coordination between groups other than the gradient transfer.
SYNC_OVERHEAD_SECONDS = 0.03
#: The backward pass's share of a micro-batch. TCP transfers overlap with a step's last backward pass.
BACKWARD_FRACTION = 2 / 3
#: Speedups are suggested if the groups wait for more than this fraction of a step.
MAX_WAIT_FRACTION = 0.03
#: Factors by which a suggestion may enlarge the batch or the groups.
SCALE_FACTORS = (2, 4, 8)
#: Suggestions keep at least this many groups. With fewer, losing one costs too much throughput.
MIN_GROUPS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkModel:
    """The bandwidth of a network that carries gradients, and how far its transfers overlap with compute."""

    name: str
    bandwidth: float
    """Bytes per second that each node sends."""
    overlap_fraction: float = 0.0
    """Fraction of a micro-batch that overlaps with the transfer."""
    potential_overlap: float = 0.0
    """The overlap fraction that becomes available if `make gpu-check` shows that NCCL supports it."""
    allows_multi_node_groups: bool = False
    """Whether the network is fast enough to shard a model across nodes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepCostModel:
    """Estimates the compute time and the gradient wait time of one step."""

    groups: int
    micro_batches: int
    """Micro-batches per step, divided among the groups, or 0 if every group computes an equal share."""
    total_compute_seconds: float
    """Time that a single group would need to compute the entire step."""
    gradient_bytes: float
    """Gradient bytes per node."""
    sync_every: int = 1
    """Exchange interval, in steps."""

    @property
    def compute_seconds(self) -> float:
        """Compute time per step of the group with the most micro-batches."""
        if not self.micro_batches:
            return self.total_compute_seconds / self.groups
        return self.total_compute_seconds * math.ceil(self.micro_batches / self.groups) / self.micro_batches

    def wait_seconds(self, network: NetworkModel) -> float:
        """Return the average time per step that a group waits for the gradient exchange, or 0 if it is the only group.

        Each exchange costs the transfer time that does not overlap with compute, plus `SYNC_OVERHEAD_SECONDS`.
        """
        if self.groups == 1:
            return 0.0
        sending = 2 * (self.groups - 1) / self.groups * self.gradient_bytes / network.bandwidth
        hidden = (
            network.overlap_fraction * self.total_compute_seconds / self.micro_batches if self.micro_batches else 0.0
        )
        return (max(0.0, sending - hidden) + SYNC_OVERHEAD_SECONDS) / self.sync_every

    def seconds(self, network: NetworkModel) -> float:
        """Return the average step time: compute time plus waiting time."""
        return self.compute_seconds + self.wait_seconds(network)

    def wait_fraction(self, network: NetworkModel) -> float:
        """Return the fraction of the step time that the groups spend waiting."""
        return self.wait_seconds(network) / self.seconds(network)

    def with_larger_batch(self, factor: int) -> StepCostModel:
        """Return the model for a global batch that is ``factor`` times larger."""
        return replace(
            self, micro_batches=self.micro_batches * factor, total_compute_seconds=self.total_compute_seconds * factor
        )

    def with_larger_groups(self, factor: int) -> StepCostModel:
        """Return the model for the same nodes in groups ``factor`` times larger, rounding the counts down."""
        return replace(
            self,
            groups=self.groups // factor,
            micro_batches=self.micro_batches // factor,
            total_compute_seconds=self.total_compute_seconds / factor,
            gradient_bytes=self.gradient_bytes / factor,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SpeedupOption:
    """A way to wait less: multiply the global batch size or, if ``merges_groups``, the group size by ``factor``."""

    factor: int
    merges_groups: bool
    wait_fraction: float
    """Fraction of each step that would still be spent waiting."""


def speedup_options(step: StepCostModel, network: NetworkModel) -> Iterator[SpeedupOption]:
    """Yield ways to shorten a long gradient wait: a larger batch and, if possible, larger groups.

    Nothing is yielded if the wait is at most `MAX_WAIT_FRACTION` of the step, or if the step has no micro-batches. Each
    of the two options uses the smallest factor that is sufficient, or else the largest that is possible.
    """
    if step.wait_fraction(network) <= MAX_WAIT_FRACTION or not step.micro_batches:
        return
    larger = [
        SpeedupOption(
            factor=candidate,
            merges_groups=False,
            wait_fraction=step.with_larger_batch(candidate).wait_fraction(network),
        )
        for candidate in SCALE_FACTORS
    ]
    merged = [
        SpeedupOption(
            factor=candidate,
            merges_groups=True,
            wait_fraction=step.with_larger_groups(candidate).wait_fraction(network),
        )
        for candidate in SCALE_FACTORS
        if network.allows_multi_node_groups
        and step.groups >= MIN_GROUPS * candidate
        and step.groups % candidate == step.micro_batches % candidate == 0
    ]
    for options in filter(None, (larger, merged)):
        yield next((candidate for candidate in options if candidate.wait_fraction <= MAX_WAIT_FRACTION), options[-1])
