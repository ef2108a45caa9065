"""Model the time of a failure-free step: compute time, and time spent waiting for gradients.

This is the only model of a step. The plan of a submission uses it, and ``docs/getting-started/lost_time.py`` adds
failures to it. A step takes ``single-node time * largest share + (bytes / bandwidth - hidden time) + fixed cost``. For
Llama 3.1 8B on N nodes, these terms are:

- The single-node time is 6.6 s, for 64 samples of 8,192 tokens on eight GPUs.
- The largest share is the busiest group's fraction of the micro-batches, which is 1 / N if they divide evenly.
- The bytes per node are 2 (N - 1) / N times the gradient size: 32 GB in float32, 16 GB in bfloat16 or 8.3 GB in float8.
  If a share is not a power of two, a group sends up to three partial sums, and the factor 2 grows to 3 or 4.
- The hidden time is the last micro-batch's backward pass, 0.55 s, and zero for NCCL without overlap.
- The fixed cost is `StepCostModel.fixed_seconds`, from the constants below. Plain HSDP has `hsdp_fixed_seconds`.

FSDP's traffic within a group is assumed to overlap with the computation, also if the group has several nodes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from launcher.data.batch_schedule import elastic_size
from launcher.data.step_layout import MAX_DEVICE_SUMS, StepLayout, plan_layout

#: These four constants come from `python -m benchmarks.host_time`. The first is the mean host time per step for which
#: the built-in trainer leaves the GPU idle with Llama 3.1 8B, less that of plain HSDP.
HOST_SECONDS = 0.002
#: CPU time of a save in rank 0, for each weight and for each rank's shard of it. A group's first save also plans.
SAVE_SECONDS_PER_TENSOR = 0.001
SAVE_SECONDS_PER_SHARD = 6e-05
PLAN_SECONDS_PER_SHARD = 0.00022
#: Assumed GPU time per step for the last bucket's transfer and the gradient norm. Plain HSDP spends it too.
TAIL_SECONDS = 0.005
#: Assumed bytes per second at which a GPU reads or writes its memory (84% of an H100's peak), and copies to the host.
GPU_MEMORY_BANDWIDTH = 2.8e12
HOST_COPY_BANDWIDTH = 20e9
#: A pass reads or writes a rank's gradients once. These were counted in `GradientSum` and `TreeAllReduce`, with the
#: shapes of Llama 3.1 8B: for a group's first micro-batch, for each further one beyond FSDP's own accumulation, and
#: for the exchange's sums and checksums. The weight hash adds one pass.
FIRST_MICRO_BATCH_PASSES = 2
FURTHER_MICRO_BATCH_PASSES = 6 / 7
EXCHANGE_PASSES = 7.75
HASH_PASSES = 1
#: The assumed share of those passes that delays the computation. The last checksum cannot overlap at all.
EXPOSED_PASS_FRACTION = 0.5
#: A group's device holds the partial sums of this many micro-batches.
MICRO_BATCHES_PER_HOST_COPY = 1 << MAX_DEVICE_SUMS
#: torch's clipping reads and writes the gradients in every step, whereas the kit does so only above the limit.
CLIP_PASSES = 2
#: The embedding's share of the weights of Llama 3.1 8B. No computation hides a transfer of its gradient.
EMBEDDING_FRACTION = 0.065
#: Assumed time per hop of a small all-reduce, between nodes and within a node.
NETWORK_HOP_SECONDS = 50e-6
LOCAL_HOP_SECONDS = 25e-6
#: Bytes per second per GPU over InfiniBand (80% of the line rate), and per node over Ethernet. Ethernet is CPU-bound
#: because TCP saturates one core for each of 8 ranks, and one core sent 0.9 GB/s while receiving as much
#: (`python -m benchmarks.exchange --megabits 0 --groups 2`).
INFINIBAND_GPU_BANDWIDTH = 40e9
ETHERNET_NODE_BANDWIDTH = 7e9
#: Bytes that are sent per gradient value, by ``--sums``. float8 adds a scale per 32 values.
COMPRESSED_BYTES = {"bfloat16": 2, "float8": 33 / 32}
#: The backward pass's share of a micro-batch. TCP transfers overlap with a step's last backward pass.
BACKWARD_FRACTION = 2 / 3


def message_hops(members: int) -> int:
    """Estimate the consecutive hops of `launcher.train.quorum.message_sum`: a barrier, and recursive doubling."""
    return 2 * math.ceil(math.log2(members))


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkModel:
    """The bandwidth of a network that carries gradients, and how far its transfers overlap with compute."""

    name: str
    bandwidth: float
    """Bytes per second that each node sends."""
    overlap_fraction: float = 0.0
    """Fraction of a micro-batch that overlaps with the transfer."""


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
    nodes_per_group: int = 1
    ranks_per_node: int = 8
    host_seconds: float = HOST_SECONDS

    @property
    def fixed_seconds(self) -> float:
        """The time per gradient exchange that does not depend on the bandwidth."""
        local_hop = LOCAL_HOP_SECONDS if self.nodes_per_group == 1 else NETWORK_HOP_SECONDS
        between_groups = message_hops(self.groups) * NETWORK_HOP_SECONDS
        within_group = message_hops(self.nodes_per_group * self.ranks_per_node) * local_hop
        return self.host_seconds + TAIL_SECONDS + self._sum_seconds + between_groups + within_group

    @property
    def hsdp_fixed_seconds(self) -> float:
        """The counterpart of `fixed_seconds` in plain HSDP."""
        return TAIL_SECONDS + CLIP_PASSES * self._rank_bytes / GPU_MEMORY_BANDWIDTH

    @property
    def micro_batches_per_group(self) -> int:
        return max(1, math.ceil(self.micro_batches / self.groups))

    @property
    def _rank_bytes(self) -> float:
        return self.gradient_bytes / self.ranks_per_node

    @property
    def _sum_seconds(self) -> float:
        """The time by which the sums and checksums delay a step, including the partial sums that go to the host."""
        further_micro_batches = self.micro_batches_per_group - 1
        passes = FIRST_MICRO_BATCH_PASSES + further_micro_batches * FURTHER_MICRO_BATCH_PASSES + HASH_PASSES
        exposed_passes = EXPOSED_PASS_FRACTION * passes
        if self.groups > 1:
            exposed_passes += EXPOSED_PASS_FRACTION * (EXCHANGE_PASSES - 1) + 1
        host_copies = 2 * (further_micro_batches // MICRO_BATCHES_PER_HOST_COPY)  # To the host and back.
        copy_seconds = host_copies * EMBEDDING_FRACTION * self._rank_bytes / HOST_COPY_BANDWIDTH
        return exposed_passes * self._rank_bytes / GPU_MEMORY_BANDWIDTH + copy_seconds

    @property
    def micro_batch_seconds(self) -> float:
        return self.total_compute_seconds / self.micro_batches if self.micro_batches else 0.0

    def _layout(self, network: NetworkModel) -> StepLayout:
        """Return the layout that the trainer chooses on ``network``."""
        if not self.micro_batches:
            return plan_layout(self.groups, self.groups)
        send_cost = self.gradient_bytes / network.bandwidth / self.micro_batch_seconds
        return plan_layout(self.micro_batches, self.groups, send_cost)

    def compute_seconds(self, network: NetworkModel) -> float:
        """Return the compute time per step of the group with the most micro-batches."""
        layout = self._layout(network)
        return self.total_compute_seconds * layout.largest_share / layout.count

    def transfer_seconds(self, network: NetworkModel) -> float:
        """Return the transfer time per exchange that does not overlap with compute."""
        parts = max(map(len, self._layout(network).parts))
        # Each group sends its parts and its piece of the total to all other groups.
        sending = (parts + 1) * (self.groups - 1) / self.groups * self.gradient_bytes / network.bandwidth
        return max(0.0, sending - network.overlap_fraction * self.micro_batch_seconds)

    def wait_seconds(self, network: NetworkModel) -> float:
        """Return the average time per step that a group waits for the exchange."""
        return 0.0 if self.groups == 1 else (self.transfer_seconds(network) + self.fixed_seconds) / self.sync_every

    def seconds(self, network: NetworkModel) -> float:
        return self.compute_seconds(network) + self.wait_seconds(network)

    def wait_fraction(self, network: NetworkModel) -> float:
        return self.wait_seconds(network) / self.seconds(network)

    def batches_per_second(self, network: NetworkModel, missing: int, *, is_elastic: bool) -> float:
        """Return the throughput in full batches while ``missing`` groups are absent."""
        if missing >= self.groups:
            return 0.0
        step = replace(self, groups=self.groups - missing)
        if is_elastic:
            step = step.with_batch(elastic_size(self.micro_batches, step.groups, self.groups))
        return step.micro_batches / self.micro_batches / step.seconds(network)

    def with_batch(self, micro_batches: int) -> StepCostModel:
        return replace(
            self, micro_batches=micro_batches, total_compute_seconds=micro_batches * self.micro_batch_seconds
        )
