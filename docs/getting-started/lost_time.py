"""Calculate the share of paid GPU time that a training run loses in its steps, and to saves, time limits and failures.

The time of a step comes from `launcher.preflight.step_time`. ``need.py`` prints the results.
Times are in minutes unless another unit is given.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeVar

from launcher.common.typical_speed import TYPICAL_TOKENS_PER_SECOND
from launcher.data.batches import DEFAULT_MICRO_BATCHES
from launcher.data.step_layout import closest_even_share
from launcher.preflight import time_limits
from launcher.preflight.step_time import (
    BACKWARD_FRACTION,
    ETHERNET_NODE_BANDWIDTH,
    HOST_COPY_BANDWIDTH,
    HOST_SECONDS,
    INFINIBAND_GPU_BANDWIDTH,
    PLAN_SECONDS_PER_SHARD,
    SAVE_SECONDS_PER_SHARD,
    SAVE_SECONDS_PER_TENSOR,
    NetworkModel,
    StepCostModel,
)

GPUS_PER_NODE = 8
MINUTES_PER_DAY = 24 * 60
#: The time in which one node computes the shipped batch of 64 samples with 8,192 tokens each.
SHIPPED_STEP_SECONDS = round(64 * 8192 / GPUS_PER_NODE / TYPICAL_TOKENS_PER_SECOND, 2)
#: As the manual advises, replica groups grow to up to `LARGE_GROUP_NODES` nodes while at least this many remain.
ADVISED_GROUPS = 16
LARGE_GROUP_NODES = 8
#: With several samples per GPU, the manual advises groups of one node up to this number, and at most this share.
MAX_ONE_NODE_GROUPS = 32
MAX_MICRO_BATCHES_PER_GROUP = 8
#: The numbers of spare nodes from which a job that needs all of its nodes picks the best.
SPARE_COUNTS = range(7)
#: Time for the checkpoint that a job without replica groups saves before its time limit.
FINAL_SAVE_MINUTES = 2
#: Steps between the saves of replica groups. Groups of one node follow the shipped configs, and larger ones the manual.
SHIPPED_SAVE_INTERVAL = 500
LARGE_GROUP_SAVE_INTERVAL = 3000
#: What a failure adds to two orderly quorum changes in the goodput benchmark. Most of it is the discarded step.
DISCARDED_STEP_SECONDS = 3.4
#: A number of steps between saves that no run reaches.
NO_SAVES_INTERVAL = 1e12
#: Numbers of missing groups that are less likely than this are ignored.
MIN_PROBABILITY = 1e-5

Value = TypeVar("Value", bound=float | None)


def assume(value: Value, description: str) -> Value:
    return field(default=value, metadata={"description": description})


@dataclass(frozen=True)
class Assumptions:
    """The inputs of the model. The defaults describe Llama 3.1 8B on H100 nodes."""

    # Failure rate and failure types.
    failures: float = assume(3.8, "failures per 1,000 node-days; the default is that of Meta's Llama 3 training")
    hangs: float = assume(0.1, "share of failures that are hangs rather than crashes")
    broken: float = assume(0.8, "share of failures that require a replacement node")
    common: float = assume(0.1, "share of failures that stop all replica groups, such as an outage of the storage")
    # Recovery times.
    crash: float = assume(1, "time to detect a crash")
    hang: float = assume(10, "time to detect a hang; the default is PyTorch's NCCL timeout")
    person: float = assume(240, "time until an operator notices that the job failed")
    delay: float = assume(2, "Slurm's delay before a requeued job can start")
    queue: float = assume(0, "time until a replacement node is available")
    start: float = assume(time_limits.RESTART_SECONDS / 60, "time from the start of a new job to its first step")
    again: float = assume(1, "time from a restart on the same nodes to the first step")
    # The goodput benchmark's loss per failure, less the missing group's work, which the model counts separately.
    pause: float = assume(
        (2 * time_limits.QUORUM_CHANGE_SECONDS + DISCARDED_STEP_SECONDS) / 60,
        "total pause of the surviving replica groups when a group is lost and rejoins",
    )
    # On average, half of this interval is recomputed after a failure.
    checkpoints: float | None = assume(None, "checkpoint interval without replica groups (default: the best one)")
    save: float | None = assume(
        None, "seconds for which a checkpoint stops a job without replica groups (default: as long as with them)"
    )
    # Time limits.
    limit: float = assume(MINUTES_PER_DAY, "Slurm's time limit, or 0 if there is none")
    days: float = assume(45, "length of the run in days")
    # Gradient exchange.
    compute: float = assume(SHIPPED_STEP_SECONDS, "seconds that one node needs for a step of 0.5 million tokens")
    gradients: float = assume(32, "gradient size in GB; the default is 8 billion parameters in float32")
    network: float = assume(GPUS_PER_NODE * INFINIBAND_GPU_BANDWIDTH / 1e9, "InfiniBand bandwidth per node in GB/s")
    ethernet: float = assume(ETHERNET_NODE_BANDWIDTH / 1e9, "Ethernet bandwidth per node in GB/s")
    hidden: float = assume(0.91, "maximum seconds of gradient exchange that overlap with the backward pass")
    # Like `pause`, this comes from the goodput benchmark. The first node's heartbeats hide a power loss of the others.
    multinode: float = assume(0.05, "additional pause if the lost replica group has several nodes")
    # The Python code of replica groups.
    host: float = assume(1000 * HOST_SECONDS, "milliseconds per step for which the kit's Python code idles the GPUs")
    tensors: float = assume(291, "number of the model's weights")
    interval: float = assume(0, "steps between the checkpoints of replica groups, or 0 to follow the manual")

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
    """The batch size, as a multiple of the shipped 0.5 million tokens, but with one to eight samples per GPU."""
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
        size = self._nodes_per_group
        groups = self.nodes // size
        wanted_micro_batches = self.batch_factor * DEFAULT_MICRO_BATCHES // size
        micro_batches = min(max(groups, wanted_micro_batches), groups * MAX_MICRO_BATCHES_PER_GROUP)
        if self.has_auto_batch:
            micro_batches = groups * closest_even_share(micro_batches, groups)
        return StepCostModel(
            groups=groups,
            micro_batches=micro_batches,
            total_compute_seconds=micro_batches * self._micro_batch_seconds,
            gradient_bytes=1e9 * self.assumed.gradients / size,
            nodes_per_group=size,
            host_seconds=self.assumed.host / 1000,
        )

    @property
    def network(self) -> NetworkModel:
        overlap = min(BACKWARD_FRACTION, self.assumed.hidden / self._micro_batch_seconds) if self.overlaps else 0.0
        return NetworkModel(name="", bandwidth=1e9 * self.gigabytes_per_second, overlap_fraction=overlap)

    @property
    def _nodes_per_group(self) -> int:
        has_several_samples_per_gpu = self.batch_factor * DEFAULT_MICRO_BATCHES > self.nodes
        if has_several_samples_per_gpu and self.nodes <= MAX_ONE_NODE_GROUPS:
            return 1
        size = 1
        while size < LARGE_GROUP_NODES and self.nodes % (2 * size) == 0 and self.nodes >= 2 * size * ADVISED_GROUPS:
            size *= 2
        return size

    @property
    def save_seconds(self) -> float:
        """The time for which a save stops training. It holds the GIL, so its whole CPU time counts."""
        step, tensors = self.step, self.assumed.tensors
        shards = tensors * step.nodes_per_group * GPUS_PER_NODE
        state_bytes = 3 * step.gradient_bytes  # The weights and Adam's two moments.
        copy_seconds = state_bytes / GPUS_PER_NODE / HOST_COPY_BANDWIDTH
        return tensors * SAVE_SECONDS_PER_TENSOR + shards * SAVE_SECONDS_PER_SHARD + copy_seconds

    @property
    def _micro_batch_seconds(self) -> float:
        return self.assumed.compute / DEFAULT_MICRO_BATCHES


class LossParts(NamedTuple):
    """The shares of the paid time that add up to a system's loss."""

    steps: float
    saves: float
    time_limits: float
    failures: float


def split_loss(loss: Callable[[Scenario], float], scenario: Scenario) -> LossParts:
    """Attribute a system's loss to its causes, by removing one after another."""
    everything = replace(scenario.assumed, checkpoints=_whole_job_saves(scenario).interval)
    no_limits = replace(everything, limit=0)
    no_failures = replace(no_limits, failures=0)
    no_saves = replace(no_failures, save=0, interval=NO_SAVES_INTERVAL)
    steps, with_saves, with_failures, total = (
        loss(replace(scenario, assumed=assumed)) for assumed in (no_saves, no_failures, no_limits, everything)
    )
    return LossParts(
        steps=steps, saves=with_saves - steps, time_limits=total - with_failures, failures=with_failures - with_saves
    )


# -- Jobs that stop as a whole -----------------------------------------------------------------


def manual_loss(scenario: Scenario) -> float:
    """Return the loss of a chain of jobs that an operator resubmits after each failure."""
    assumed = scenario.assumed
    return _whole_job_loss(scenario, 0, after_failure=assumed.person + assumed.start, after_limit=assumed.start)


def hsdp_loss(scenario: Scenario) -> float:
    """Return the loss of plain HSDP with a retry script and its best number of spare nodes."""
    assumed = scenario.assumed
    requeue = assumed.delay + assumed.start
    return min(
        _whole_job_loss(scenario, spares, after_failure=assumed.detection + requeue, after_limit=requeue)
        for spares in SPARE_COUNTS
    )


def launcher_run_loss(scenario: Scenario, fixed_seconds: float | None = None) -> float:
    """Return the loss of a job that restarts in place unless a node is broken."""
    assumed = scenario.assumed
    downtime = assumed.detection + _mean_restart(assumed, spares=0)
    requeue = assumed.delay + assumed.start
    return _whole_job_loss(scenario, 0, after_failure=downtime, after_limit=requeue, fixed_seconds=fixed_seconds)


def one_group_loss(scenario: Scenario) -> float:
    """Return the loss of the built-in trainer with one replica group that spans all nodes and replicates within itself.

    The group has the host time of several groups, because it runs the same step. FSDP sums its micro-batches and
    all-reduces once per step, as in plain HSDP. The guardian skips Slurm's requeue delay.
    """
    assumed, step = scenario.assumed, scenario.step
    fixed_seconds = replace(step, groups=1, micro_batches=1, nodes_per_group=scenario.nodes).fixed_seconds

    interval = (assumed.interval or SHIPPED_SAVE_INTERVAL) * step.total_compute_seconds / step.groups / 60
    supervised = replace(assumed, delay=0, checkpoints=interval, save=None)
    return launcher_run_loss(replace(scenario, assumed=supervised), fixed_seconds)


def nvrx_loss(scenario: Scenario) -> float:
    """Return the loss with NVRx, which detects a hang as fast as a crash, and has a successor job in the queue."""
    assumed = scenario.assumed
    losses = []
    for spares in SPARE_COUNTS:
        downtime = assumed.crash + _mean_restart(assumed, spares)
        losses.append(_whole_job_loss(scenario, spares, after_failure=downtime, after_limit=assumed.start))
    return min(losses)


def _mean_restart(assumed: Assumptions, spares: int) -> float:
    """Return the mean restart time of a job that is requeued only if it lacks a node."""
    if spares:
        return assumed.again
    return assumed.broken * (assumed.delay + assumed.start) + (1 - assumed.broken) * assumed.again


class _Saves(NamedTuple):
    duration: float
    interval: float


def _whole_job_saves(scenario: Scenario) -> _Saves:
    """Return the saves of plain HSDP. By default, they cost as much as the kit's, and have Young's best interval."""
    assumed = scenario.assumed
    duration = (scenario.save_seconds if assumed.save is None else assumed.save) / 60
    if assumed.checkpoints is not None:
        return _Saves(duration, assumed.checkpoints)
    rate = assumed.failures_per_minute(scenario.nodes)
    return _Saves(duration, math.sqrt(2 * duration / rate) if rate else assumed.days * MINUTES_PER_DAY)


def _whole_job_loss(
    scenario: Scenario, spares: int, *, after_failure: float, after_limit: float, fixed_seconds: float | None = None
) -> float:
    """Return the loss of HSDP with these downtimes. It pays for its spares, and repeats unsaved steps.

    Args:
        fixed_seconds: The fixed cost of a step, if it differs from that of plain HSDP.
    """
    nodes, assumed, saves = scenario.nodes, scenario.assumed, _whole_job_saves(scenario)
    downtime = assumed.failures_per_minute(nodes) * (after_failure + saves.interval / 2)
    if saves.interval:
        downtime += saves.duration / saves.interval
    if assumed.limit:
        run_minutes = assumed.days * MINUTES_PER_DAY
        downtime += run_minutes // assumed.limit * (FINAL_SAVE_MINUTES + after_limit) / run_minutes
    has_all_nodes = sum(chance for broken, chance in _broken_nodes(nodes, assumed) if broken <= spares)
    training = has_all_nodes / (1 + downtime) * nodes / (nodes + spares)

    # Every node computes an equal share, and sends one set of gradients.
    step = scenario.step
    compute = step.total_compute_seconds / step.groups
    one_round = replace(step, micro_batches=step.groups, total_compute_seconds=step.groups * step.micro_batch_seconds)
    wait = one_round.transfer_seconds(scenario.network) + (fixed_seconds or step.hsdp_fixed_seconds)
    return 1 - training * compute / (compute + wait)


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


# -- Replica groups ----------------------------------------------------------------------------


def replica_group_loss(scenario: Scenario) -> float:
    """Return the loss of replica groups without spare nodes."""
    assumed, step = scenario.assumed, scenario.step
    batches_per_second = sum(
        share * step.batches_per_second(scenario.network, missing, is_elastic=scenario.is_elastic)
        for missing, share in _missing_group_shares(scenario).items()
    )
    pause = assumed.pause + (assumed.multinode if step.nodes_per_group > 1 else 0)
    rollback = assumed.detection + assumed.start + _seconds_between_saves(scenario) / 60 / 2
    ideal_seconds = step.total_compute_seconds / step.groups
    downtime = assumed.failures_per_minute(scenario.nodes) * (pause + assumed.common * rollback)
    return 1 - ideal_seconds * batches_per_second / (1 + downtime + save_downtime(scenario))


def save_downtime(scenario: Scenario) -> float:
    """Return the time that replica groups wait for saves, per unit of training time.

    The saving group plans again after each time limit.
    """
    assumed = scenario.assumed
    planning_seconds = assumed.tensors * scenario.step.nodes_per_group * GPUS_PER_NODE * PLAN_SECONDS_PER_SHARD
    seconds_between_plans = 60 * (assumed.limit or assumed.days * MINUTES_PER_DAY)
    return scenario.save_seconds / _seconds_between_saves(scenario) + planning_seconds / seconds_between_plans


def _seconds_between_saves(scenario: Scenario) -> float:
    step = scenario.step
    advised_interval = SHIPPED_SAVE_INTERVAL if step.nodes_per_group == 1 else LARGE_GROUP_SAVE_INTERVAL
    return (scenario.assumed.interval or advised_interval) * step.seconds(scenario.network)


def _missing_group_shares(scenario: Scenario) -> dict[int, float]:
    """Map each number of groups that are missing, after a failure or a time limit, to its share of the time."""
    assumed, step = scenario.assumed, scenario.step
    rate = assumed.failures_per_minute(scenario.nodes)
    run = time_limits.LimitedRun(
        groups=step.groups,
        duration=60 * assumed.days * MINUTES_PER_DAY,
        time_limit=60 * assumed.limit or math.inf,
        step_seconds=step.seconds(scenario.network),
        restart_seconds=60 * assumed.start,
        pause_seconds=max(0.0, 60 * assumed.pause - DISCARDED_STEP_SECONDS) / 2,
    )
    absence = assumed.broken * (assumed.queue + assumed.start) + (1 - assumed.broken) * assumed.again
    if assumed.limit and 60 * assumed.queue > run.notice:  # After such a wait, the group restarts alone once.
        absence += assumed.broken * assumed.start

    shares: defaultdict[int, float] = defaultdict(float)
    for failed, chance in _poisson(rate * absence, limit=step.groups):
        for restarting, share in time_limits.missing_group_shares(run).items():
            shares[failed + restarting] += chance * share
    return shares
