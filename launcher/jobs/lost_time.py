"""Calculate the share of paid GPU time that a training run loses to failures and to its gradient exchange.

The time of a step comes from `launcher.extras.estimates.step_time`. ``docs/getting-started/need.py`` prints the
results. Times are in minutes unless another unit is given.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from launcher.data.batch_schedule import elastic_size
from launcher.data.batches import DEFAULT_MICRO_BATCHES
from launcher.data.step_layout import closest_even_share
from launcher.extras.estimates.step_time import (
    BACKWARD_FRACTION,
    ETHERNET_NODE_BANDWIDTH,
    INFINIBAND_GPU_BANDWIDTH,
    TAIL_SECONDS,
    NetworkModel,
    StepCostModel,
)

GPUS_PER_NODE = 8
MINUTES_PER_DAY = 24 * 60
#: From this many nodes on, a replica group has `LARGE_GROUP_NODES` nodes if they divide evenly, as the manual advises.
LARGE_RUN_NODES = 64
LARGE_GROUP_NODES = 8
#: The numbers of spare nodes from which a tuned run picks the best.
SPARE_COUNTS = range(7)
#: The node counts at which the two ways of training are compared to find the break-even size.
COMPARED_NODE_COUNTS = (2, 4, 8, 16, 32, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 1536, 2048)
#: Numbers of missing groups that are less likely than this are ignored.
MIN_PROBABILITY = 1e-5


def assume(value: float, description: str) -> float:
    return field(default=value, metadata={"description": description})


@dataclass(frozen=True)
class Assumptions:
    """The inputs of the model. The defaults describe Llama 3.1 8B on H100 nodes."""

    # Failure rate and failure types.
    failures: float = assume(3.8, "failures per 1,000 node-days")
    hangs: float = assume(0.1, "share of failures that are hangs rather than crashes")
    broken: float = assume(0.8, "share of failures that require a replacement node")
    # Recovery times.
    crash: float = assume(1, "time to detect a crash")
    hang: float = assume(10, "time to detect a hang; the default is PyTorch's NCCL timeout")
    person: float = assume(240, "time until an operator notices that the job failed")
    delay: float = assume(2, "Slurm's delay before a requeued job can start")
    queue: float = assume(0, "time until a replacement node is available")
    start: float = assume(5, "time from the start of a new job to its first step")
    again: float = assume(1, "time from a restart on the same nodes to the first step")
    # The goodput benchmark's loss per failure, less the missing group's work, which the model counts separately.
    pause: float = assume(0.13, "total pause of the surviving replica groups when a group is lost and rejoins")
    # On average, half of this interval is recomputed after a failure.
    checkpoints: float = assume(30, "checkpoint interval")
    save: float = assume(5, "seconds for which a checkpoint stops training; used only to tune the interval")
    # Gradient exchange.
    compute: float = assume(10.9, "seconds that a single node needs to compute a step of 0.5 million tokens")
    gradients: float = assume(32, "gradient size in GB; the default is 8 billion parameters in float32")
    network: float = assume(GPUS_PER_NODE * INFINIBAND_GPU_BANDWIDTH / 1e9, "InfiniBand bandwidth per node in GB/s")
    ethernet: float = assume(ETHERNET_NODE_BANDWIDTH / 1e9, "Ethernet bandwidth per node in GB/s")
    hidden: float = assume(0.91, "maximum seconds of gradient exchange that overlap with the backward pass")
    # Like `pause`, this comes from the goodput benchmark. The first node's heartbeats hide a power loss of the others.
    multinode: float = assume(0.05, "additional pause if the lost replica group has several nodes")

    @property
    def detection(self) -> float:
        """The mean time to detect a failure."""
        return (1 - self.hangs) * self.crash + self.hangs * self.hang

    def failures_per_minute(self, nodes: int) -> float:
        return nodes * self.failures / 1000 / MINUTES_PER_DAY


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """A run on ``nodes`` nodes, with a batch that `submit` accepts."""

    nodes: int
    assumed: Assumptions
    batch_factor: int = 1
    """The batch size, as a multiple of the default: 0.5 million tokens, or one sample per GPU if that is more."""
    gigabytes_per_second: float = math.inf
    """Bandwidth per node."""
    overlaps: bool = True
    is_elastic: bool = False
    """Whether the batch of replica groups shrinks while groups are missing."""
    has_auto_batch: bool = False
    """Whether ``--micro-batches-per-group auto`` adjusts the batch size."""

    @property
    def step(self) -> StepCostModel:
        """The model of a step while no replica group is missing."""
        is_large = self.nodes >= LARGE_RUN_NODES and self.nodes % LARGE_GROUP_NODES == 0
        size = LARGE_GROUP_NODES if is_large else 1
        groups = self.nodes // size
        micro_batches = self.batch_factor * max(groups, DEFAULT_MICRO_BATCHES // size)
        if self.has_auto_batch:
            micro_batches = groups * closest_even_share(micro_batches, groups)
        return StepCostModel(
            groups=groups,
            micro_batches=micro_batches,
            total_compute_seconds=micro_batches * self._micro_batch_seconds,
            gradient_bytes=1e9 * self.assumed.gradients / size,
            nodes_per_group=size,
        )

    @property
    def network(self) -> NetworkModel:
        overlap = min(BACKWARD_FRACTION, self.assumed.hidden / self._micro_batch_seconds) if self.overlaps else 0.0
        return NetworkModel(name="", bandwidth=1e9 * self.gigabytes_per_second, overlap_fraction=overlap)

    @property
    def _micro_batch_seconds(self) -> float:
        return self.assumed.compute / DEFAULT_MICRO_BATCHES


# -- Failures alone ----------------------------------------------------------------------------


def restart_loss(nodes: int, assumed: Assumptions, downtime: float) -> float:
    """Return the loss of a job that stops after each failure and repeats unsaved steps."""
    lost = assumed.failures_per_minute(nodes) * (downtime + assumed.checkpoints / 2)
    return lost / (1 + lost)


def manual_loss(nodes: int, assumed: Assumptions) -> float:
    """Return the loss of a job that an operator resubmits after each failure."""
    return restart_loss(nodes, assumed, assumed.person + assumed.broken * assumed.queue + assumed.start)


def requeue_loss(nodes: int, assumed: Assumptions) -> float:
    """Return the loss of a job that Slurm requeues after each failure."""
    downtime = assumed.detection + assumed.delay + assumed.broken * assumed.queue + assumed.start
    return restart_loss(nodes, assumed, downtime)


def launcher_run_loss(nodes: int, assumed: Assumptions) -> float:
    """Return the loss of a job that restarts in place unless a node is broken."""
    new_job = assumed.delay + assumed.queue + assumed.start
    restart = assumed.broken * new_job + (1 - assumed.broken) * assumed.again
    return restart_loss(nodes, assumed, assumed.detection + restart)


def spares_loss(nodes: int, assumed: Assumptions, spares: int) -> float:
    """Return the loss of a job that pays for ``spares`` idle nodes."""
    can_train = sum(chance for broken, chance in _broken_nodes(nodes, assumed) if broken <= spares)
    training = 1 - restart_loss(nodes, assumed, assumed.detection + assumed.again)
    return 1 - can_train * training * nodes / (nodes + spares)


def _broken_nodes(nodes: int, assumed: Assumptions) -> Iterator[tuple[int, float]]:
    """Yield the distribution of the number of nodes that await a replacement."""
    return _poisson(assumed.failures_per_minute(nodes) * assumed.broken * assumed.queue, limit=nodes)


def _poisson(mean: float, limit: int) -> Iterator[tuple[int, float]]:
    """Yield the likely counts up to ``limit``, with their probabilities."""
    if not mean:
        yield 0, 1.0
        return
    for count in range(limit + 1):
        chance = math.exp(count * math.log(mean) - mean - math.lgamma(count + 1))
        if chance >= MIN_PROBABILITY:
            yield count, chance
        elif count > mean:
            return


# -- Failures and the gradient exchange --------------------------------------------------------


def hsdp_loss(scenario: Scenario, *, is_tuned: bool = False) -> float:
    """Return the loss of plain HSDP with requeue. If tuned, it has the best spare count and checkpoint interval."""
    nodes, assumed = scenario.nodes, scenario.assumed
    training = 1 - requeue_loss(nodes, assumed)
    if is_tuned:
        save = assumed.save / 60
        interval = min(assumed.checkpoints, math.sqrt(2 * save / assumed.failures_per_minute(nodes)))  # Young's formula
        tuned = replace(assumed, checkpoints=interval)
        losses = [
            spares_loss(nodes, tuned, spares) if spares else requeue_loss(nodes, tuned) for spares in SPARE_COUNTS
        ]
        extra_saves = save / interval - save / assumed.checkpoints if interval else 0.0  # Replica groups save too.
        training = max(training, (1 - min(losses)) * (1 - extra_saves))

    # Every node computes an equal share, and sends one set of gradients.
    step = scenario.step
    compute = step.total_compute_seconds / step.groups
    one_round = replace(step, micro_batches=step.groups, total_compute_seconds=step.groups * step.micro_batch_seconds)
    return 1 - training * compute / (compute + one_round.transfer_seconds(scenario.network) + TAIL_SECONDS)


def replica_group_loss(scenario: Scenario, *, is_tuned: bool = False) -> float:
    """Return the loss of replica groups, with the best spare count if tuned."""
    nodes, step = scenario.nodes, scenario.step
    ideal_seconds = step.total_compute_seconds / step.groups
    paid = (
        ideal_seconds * _steps_per_second(scenario, spares) * nodes / (nodes + spares)
        for spares in (SPARE_COUNTS if is_tuned else [0])
    )
    return 1 - max(paid)


def replica_group_failure_loss(scenario: Scenario) -> float:
    """Return the share of the time that replica groups lose to failures alone."""
    return 1 - _steps_per_second(scenario, 0) * scenario.step.seconds(scenario.network)


def _steps_per_second(scenario: Scenario, spares: int) -> float:
    """Return the mean number of full batches per second, including failures."""
    nodes = scenario.nodes
    assumed = scenario.assumed
    step = scenario.step
    rate = assumed.failures_per_minute(nodes)
    start = assumed.broken * assumed.start + (1 - assumed.broken) * assumed.again

    missing: defaultdict[int, float] = defaultdict(float)
    for broken, chance in _broken_nodes(nodes, assumed):
        for starting, other_chance in _poisson(rate * start, limit=step.groups):
            missing[max(0, broken - spares) + starting] += chance * other_chance
    mean = sum(
        chance * _batches_per_second(scenario, step.groups - count)
        for count, chance in missing.items()
        if count < step.groups and chance >= MIN_PROBABILITY
    )
    pause = assumed.pause + (assumed.multinode if step.nodes_per_group > 1 else 0)
    return mean / (1 + rate * pause)


def _batches_per_second(scenario: Scenario, groups: int) -> float:
    """Return the full batches per second of ``groups`` surviving groups."""
    full = scenario.step
    step = replace(full, groups=groups)
    if scenario.is_elastic:
        step = step.with_batch(elastic_size(full.micro_batches, groups, full.groups))
    return step.micro_batches / full.micro_batches / step.seconds(scenario.network)


def break_even_nodes(
    assumed: Assumptions, batch_factor: int, *, is_tuned: bool, is_elastic: bool = False
) -> int | None:
    """Return the node count from which replica groups always lose less than HSDP."""
    smallest = None
    for nodes in reversed(COMPARED_NODE_COUNTS):
        scenario = Scenario(
            nodes=nodes,
            assumed=assumed,
            batch_factor=batch_factor,
            gigabytes_per_second=assumed.network,
            is_elastic=is_elastic,
        )
        if replica_group_loss(scenario, is_tuned=is_tuned) >= hsdp_loss(scenario, is_tuned=is_tuned):
            break
        smallest = nodes
    return smallest
