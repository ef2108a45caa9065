"""What a step costs while nothing fails: how long the replica groups compute, how long they wait for each other's
gradients, and what would make that shorter. docs/network.md has the formula."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

#: Seconds of each step for all else that the groups do together.
SYNC_OVERHEAD_SECONDS = 0.03
#: Part of a micro-batch that is its backward pass. TCP already sends during the last one.
BACKWARD_FRACTION = 2 / 3
#: Part of a step for which the groups may wait before somebody is told what helps.
MAX_WAIT_FRACTION = 0.03
#: How much larger steps may be made, and groups, to come below that.
SCALE_FACTORS = (2, 4, 8)
#: Groups that should stay: of fewer, a lost one is missed too much.
MIN_GROUPS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkModel:
    name: str
    bandwidth: float
    """Bytes a second that each node sends."""
    overlap_fraction: float = 0.0
    """Part of a micro-batch during which it already sends."""
    potential_overlap: float = 0.0
    """Part of a micro-batch during which it sends, if `make gpu-check` shows that NCCL can do it, too."""
    allows_multi_node_groups: bool = False
    """Whether it is fast enough for the GPUs of several nodes to share a model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepCostModel:
    groups: int
    micro_batches: int
    """Which the groups share. 0: each has an equal part of the step."""
    total_compute_seconds: float
    """Seconds that one group alone would compute."""
    gradient_bytes: float
    """Bytes of the gradients of one node."""
    sync_every: int = 1
    """Steps between two exchanges."""

    @property
    def compute_seconds(self) -> float:
        if not self.micro_batches:
            return self.total_compute_seconds / self.groups
        return self.total_compute_seconds * math.ceil(self.micro_batches / self.groups) / self.micro_batches

    def wait_seconds(self, network: NetworkModel) -> float:
        """Seconds for which the groups do not compute."""
        if self.groups == 1:
            return 0.0
        sending = 2 * (self.groups - 1) / self.groups * self.gradient_bytes / network.bandwidth
        hidden = (
            network.overlap_fraction * self.total_compute_seconds / self.micro_batches if self.micro_batches else 0.0
        )
        return (max(0.0, sending - hidden) + SYNC_OVERHEAD_SECONDS) / self.sync_every

    def seconds(self, network: NetworkModel) -> float:
        return self.compute_seconds + self.wait_seconds(network)

    def wait_fraction(self, network: NetworkModel) -> float:
        """Part of the time that the groups wait."""
        return self.wait_seconds(network) / self.seconds(network)

    def with_larger_batch(self, factor: int) -> StepCostModel:
        """A step with so many times as much text."""
        return replace(
            self, micro_batches=self.micro_batches * factor, total_compute_seconds=self.total_compute_seconds * factor
        )

    def with_larger_groups(self, factor: int) -> StepCostModel:
        """This step on the same nodes, with so many times as many of them in each group."""
        return replace(
            self,
            groups=self.groups // factor,
            micro_batches=self.micro_batches // factor,
            total_compute_seconds=self.total_compute_seconds / factor,
            gradient_bytes=self.gradient_bytes / factor,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SpeedupOption:
    """What makes a step cheaper: so many times as much text in it, or as many nodes in each group."""

    factor: int
    merges_groups: bool
    wait_fraction: float
    """Price that is left."""


def speedup_options(step: StepCostModel, network: NetworkModel) -> Iterator[SpeedupOption]:
    """What helps if a step is not cheap: the least change of each kind that is enough, or else the largest."""
    if step.wait_fraction(network) <= MAX_WAIT_FRACTION or not step.micro_batches:
        return
    larger = [
        SpeedupOption(
            factor=each, merges_groups=False, wait_fraction=step.with_larger_batch(each).wait_fraction(network)
        )
        for each in SCALE_FACTORS
    ]
    joined = [
        SpeedupOption(
            factor=each, merges_groups=True, wait_fraction=step.with_larger_groups(each).wait_fraction(network)
        )
        for each in SCALE_FACTORS
        if network.allows_multi_node_groups
        and step.groups >= MIN_GROUPS * each
        and step.groups % each == step.micro_batches % each == 0
    ]
    for kind in filter(None, (larger, joined)):
        yield next((each for each in kind if each.wait_fraction <= MAX_WAIT_FRACTION), kind[-1])
