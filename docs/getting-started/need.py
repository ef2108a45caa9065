"""Estimate the share of training time lost to failures and gradient exchange, as shown in when-to-use.md.

    python docs/getting-started/need.py                            # a replacement node is available immediately
    python docs/getting-started/need.py --queue 120                # a replacement node takes two hours
    python docs/getting-started/need.py --failures 24 --gpus 64    # nodes fail more often

Times are in minutes unless another unit is given. The script uses only the standard library.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields

GPUS_PER_NODE = 8
MINUTES_PER_DAY = 24 * 60
#: Time per step that replica groups spend agreeing on the commit. Plain HSDP does not need it.
COORDINATION_SECONDS = 0.03
#: Share of the compute time taken by the backward pass, which limits how much of the exchange can overlap with it.
BACKWARD_SHARE = 2 / 3
#: Step sizes by label, as multiples of the step that `Assumptions.compute` describes.
STEP_SIZES = {"0.5M": 1, "4M": 8}


def assume(value: float, description: str) -> float:
    """Declare an assumption that the command-line option of the same name overrides."""
    return field(default=value, metadata={"description": description})


@dataclass(frozen=True)
class Assumptions:
    """The inputs of the cost model."""

    # Failure rate and failure types.
    failures: float = assume(3.8, "failures per 1,000 node-days")
    hangs: float = assume(0.1, "share of failures that are hangs rather than crashes")
    broken: float = assume(0.8, "share of failures that require a replacement node")
    # Recovery times.
    crash: float = assume(1, "time to detect a crash")
    hang: float = assume(10, "time to detect a hang; the default is PyTorch's NCCL timeout")
    person: float = assume(240, "time until an operator notices that the job failed")
    delay: float = assume(2, "Slurm's delay before a requeued job can start")
    queue: float = assume(0, "time spent in the queue waiting for a free node")
    start: float = assume(5, "time from the start of a new job to its first step")
    again: float = assume(1, "time from a restart on the same nodes to the first step")
    pause: float = assume(0.5, "total pause of the surviving replica groups when a group is lost and rejoins")
    # On average, half of this interval is recomputed after a failure.
    checkpoints: float = assume(30, "checkpoint interval")
    # Gradient exchange.
    compute: float = assume(10.9, "seconds that a single node needs to compute a step of 0.5 million tokens")
    gradients: float = assume(32, "gradient size in GB; the default is 8 billion parameters in float32")
    network: float = assume(320, "InfiniBand bandwidth per node in GB/s")
    ethernet: float = assume(7, "Ethernet bandwidth per node in GB/s")
    hidden: float = assume(0.9, "maximum seconds of gradient exchange that overlap with the backward pass")


@dataclass(frozen=True)
class Strategy:
    """A recovery strategy and its costs."""

    minutes_per_failure: float
    constant_share: float = 0
    """Share of the time that is lost even without failures."""


#: Maps a node count to the share of time lost, for each table row. The key holds the row's label cells.
Rows = Callable[[int, Assumptions], dict[str, float]]

REQUEUE = "`sbatch --requeue` with a retry script"
REPLICA_GROUPS = "Replica groups"


def minutes_between_failures(nodes: int, assumed: Assumptions) -> float:
    """Return the mean time between failures of the entire job."""
    return 1000 / (nodes * assumed.failures) * MINUTES_PER_DAY


def failure_costs(nodes: int, assumed: Assumptions) -> dict[str, float]:
    """Return the share of time that each recovery strategy loses, excluding gradient exchange."""
    detection = (1 - assumed.hangs) * assumed.crash + assumed.hangs * assumed.hang
    new_job = assumed.delay + assumed.queue + assumed.start
    restart = assumed.broken * new_job + (1 - assumed.broken) * assumed.again
    recomputed = assumed.checkpoints / 2
    spares = max(1, nodes // 64)

    strategies = {
        "Manual resubmission": Strategy(assumed.person + assumed.queue + assumed.start + recomputed),
        REQUEUE: Strategy(detection + new_job + recomputed),
        "`launcher run`": Strategy(detection + restart + recomputed),
        "Hot spares in the job": Strategy(detection + assumed.again + recomputed, spares / (nodes + spares)),
        # The other groups keep training, so only the lost group's share of the work is missing.
        REPLICA_GROUPS: Strategy(assumed.pause + (detection + restart) / nodes),
    }
    interval = minutes_between_failures(nodes, assumed)
    return {
        name: strategy.minutes_per_failure / (interval + strategy.minutes_per_failure) + strategy.constant_share
        for name, strategy in strategies.items()
    }


def total_costs(nodes: int, assumed: Assumptions) -> dict[str, float]:
    """Return the share of time lost to failures plus gradient exchange, for plain HSDP and for replica groups.

    Both shard the model within a node and all-reduce the same gradients between nodes. Plain HSDP overlaps the
    all-reduce with the backward pass. Replica groups always do so over TCP, but over NCCL only if overlap is enabled.
    """
    failures = failure_costs(nodes, assumed)
    costs = {}
    for network, bandwidth in {"InfiniBand": assumed.network, "Ethernet": assumed.ethernet}.items():
        transfer = 2 * (nodes - 1) / nodes * assumed.gradients / bandwidth
        for tokens, factor in STEP_SIZES.items():
            compute = assumed.compute * factor / nodes
            exposed = max(0.0, transfer - min(assumed.hidden, BACKWARD_SHARE * compute))

            variants = [
                ("Plain HSDP", exposed, REQUEUE),
                ("Replica groups", exposed + COORDINATION_SECONDS, REPLICA_GROUPS),
            ]
            if network == "InfiniBand":
                variants.append(("Replica groups, no overlap", transfer + COORDINATION_SECONDS, REPLICA_GROUPS))
            for name, wait, strategy in variants:
                costs[f"{network}, {tokens} | {name}"] = wait / (compute + wait) + failures[strategy]
    return costs


def format_percent(share: float) -> str:
    """Format a share as a percentage, with one decimal place below 10%."""
    if share < 0.0005:
        return "< 0.1%"
    return f"{share:.1%}" if share < 0.0995 else f"{share:.0%}"


def format_table(labels: str, rows: Rows, gpus: list[int], assumed: Assumptions) -> Iterator[str]:
    """Yield the lines of a Markdown table with one column for each GPU count."""
    columns = [rows(count // GPUS_PER_NODE, assumed) for count in gpus]
    header = f"| {labels} | " + " | ".join(f"{count:,} GPUs" for count in gpus) + " |"
    yield header
    yield "|---" * (header.count("|") - 1) + "|"
    for name in columns[0]:
        yield f"| {name} | " + " | ".join(format_percent(column[name]) for column in columns) + " |"


def print_tables(gpus: list[int], assumed: Assumptions) -> None:
    """Print the cost of failures alone, and then the cost including gradient exchange."""
    days = [minutes_between_failures(count // GPUS_PER_NODE, assumed) / MINUTES_PER_DAY for count in gpus]
    print(*format_table("Time lost to failures", failure_costs, gpus, assumed), sep="\n")
    print("| *Mean time between failures* | " + " | ".join(f"{interval:.3g} days" for interval in days) + " |\n")
    print(*format_table("Network, tokens per step | Training", total_costs, gpus, assumed), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gpus", default="16,64,256", help=f"comma-separated GPU counts, at {GPUS_PER_NODE} per node")
    for assumption in fields(Assumptions):
        description = f"{assumption.metadata['description']} (default: {assumption.default})"
        parser.add_argument(f"--{assumption.name}", type=float, default=assumption.default, help=description)
    options = vars(parser.parse_args())

    gpus = [int(count) if count.strip().isdecimal() else 0 for count in options.pop("gpus").split(",")]
    if any(count < 2 * GPUS_PER_NODE or count % GPUS_PER_NODE for count in gpus):
        parser.error(f"--gpus requires multiples of {GPUS_PER_NODE} that fill at least two nodes, such as 16,64")
    for name, value in options.items():
        if value <= 0 and name in ("failures", "compute", "network", "ethernet"):
            parser.error(f"--{name} must be greater than 0")
        if value < 0:
            parser.error(f"--{name} must not be negative")
        if value > 1 and name in ("hangs", "broken"):
            parser.error(f"--{name} must be between 0 and 1")
    print_tables(gpus, Assumptions(**options))


if __name__ == "__main__":
    main()
