"""Estimate the share of training time lost to failures and gradient exchange, as shown in when-to-use.md.

    python docs/getting-started/need.py                            # a replacement node is available immediately
    python docs/getting-started/need.py --queue 120                # a replacement node takes two hours
    python docs/getting-started/need.py --failures 24 --gpus 64    # nodes fail more often
    python docs/getting-started/need.py --break-even               # the size from which replica groups save GPU time

Times are in minutes unless another unit is given. A replica group has one node. For multiples of 64 GPUs from 512 on,
it has eight, which sends less data and adds the pause of --multinode. The model is in launcher/jobs/lost_time.py, and
needs only the standard library.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))  # The root of a clone, in which nothing has to be installed.

from launcher.jobs import lost_time
from launcher.jobs.lost_time import GPUS_PER_NODE, MINUTES_PER_DAY, Assumptions, Scenario

#: Batch sizes by label, as multiples of the default.
BATCH_FACTORS = {"default": 1, "8 × default": 8}  # noqa: RUF001
#: The break-even table's times until a replacement node is available, by label.
REPLACEMENT_MINUTES = {"5 minutes": 5, "4 hours": 240}
MAX_GPUS = GPUS_PER_NODE * lost_time.COMPARED_NODE_COUNTS[-1]

#: Maps a node count to the share of time lost, for each table row. The key holds the row's label cells.
Rows = Callable[[int, Assumptions], dict[str, float]]


def failure_costs(nodes: int, assumed: Assumptions) -> dict[str, float]:
    """Return the share of time that each recovery strategy loses, excluding gradient exchange."""
    return {
        "Manual resubmission": lost_time.manual_loss(nodes, assumed),
        "`sbatch --requeue` with a retry script": lost_time.requeue_loss(nodes, assumed),
        "`launcher run`": lost_time.launcher_run_loss(nodes, assumed),
        "Hot spares in the job": lost_time.spares_loss(nodes, assumed, spares=max(1, nodes // 64)),
        "Replica groups": lost_time.replica_group_failure_loss(Scenario(nodes=nodes, assumed=assumed)),
    }


def total_costs(nodes: int, assumed: Assumptions) -> dict[str, float]:
    """Return the share of time lost to failures plus gradient exchange, for plain HSDP and for replica groups."""
    costs = {}
    for network, bandwidth in {"InfiniBand": assumed.network, "Ethernet": assumed.ethernet}.items():
        for batch, factor in BATCH_FACTORS.items():
            scenario = Scenario(nodes=nodes, assumed=assumed, batch_factor=factor, gigabytes_per_second=bandwidth)
            costs[f"{network}, {batch} | Plain HSDP"] = lost_time.hsdp_loss(scenario)
            costs[f"{network}, {batch} | Replica groups"] = lost_time.replica_group_loss(scenario)
            if network == "InfiniBand":  # TCP always overlaps.
                loss = lost_time.replica_group_loss(replace(scenario, has_auto_batch=True))
                costs[f"{network}, {batch} | Replica groups, `auto`"] = loss
                loss = lost_time.replica_group_loss(replace(scenario, overlaps=False))
                costs[f"{network}, {batch} | Replica groups, no overlap"] = loss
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
    days = [1 / assumed.failures_per_minute(count // GPUS_PER_NODE) / MINUTES_PER_DAY for count in gpus]
    print(*format_table("Time lost to failures", failure_costs, gpus, assumed), sep="\n")
    print("| *Mean time between failures* | " + " | ".join(f"{interval:.3g} days" for interval in days) + " |\n")
    print(*format_table("Network, batch size | Training", total_costs, gpus, assumed), sep="\n")
    for count in gpus:
        step = Scenario(nodes=count // GPUS_PER_NODE, assumed=assumed).step
        if step.micro_batches % step.groups:
            print(
                f"\nOn {count} GPUs, {step.groups} replica groups cannot share the default {step.micro_batches} "
                "micro-batches evenly, and their losses include the idle GPUs. The `auto` rows avoid that with "
                "--micro-batches-per-group auto."
            )


def print_break_even(assumed: Assumptions) -> None:
    """Print the sizes from which replica groups lose less than plain HSDP, on InfiniBand."""
    print("| Batch | Replacement node after | Untuned | Tuned, with spare nodes |", "|---" * 4 + "|", sep="\n")
    batches = [(label, factor, False) for label, factor in BATCH_FACTORS.items()]
    for batch, factor, is_elastic in [*batches, ("default, elastic", 1, True)]:
        for replacement, minutes in REPLACEMENT_MINUTES.items():
            waiting = replace(assumed, queue=minutes)
            sizes = (
                lost_time.break_even_nodes(waiting, factor, is_tuned=is_tuned, is_elastic=is_elastic)
                for is_tuned in (False, True)
            )
            cells = [f"{GPUS_PER_NODE * nodes:,} GPUs" if nodes else f"Not up to {MAX_GPUS:,} GPUs" for nodes in sizes]
            print(f"| {batch} | {replacement} | {' | '.join(cells)} |")
    print("\nWhen tuned, both systems have their best number of spare nodes, and HSDP its best checkpoint interval.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--gpus", default="16,56,64,256", help=f"comma-separated GPU counts, at {GPUS_PER_NODE} per node"
    )
    parser.add_argument("--break-even", action="store_true", help="print the break-even sizes instead of the losses")
    for assumption in fields(Assumptions):
        description = f"{assumption.metadata['description']} (default: {assumption.default:g})"
        parser.add_argument(f"--{assumption.name}", type=float, default=assumption.default, help=description)
    options = vars(parser.parse_args())
    shows_break_even = options.pop("break_even")
    for name in ("gpus", "queue"):
        if shows_break_even and options[name] != parser.get_default(name):
            print(f"warning: --break-even ignores --{name}, because its table varies that value", file=sys.stderr)

    gpus = [int(count) if count.strip().isdecimal() else 0 for count in options.pop("gpus").split(",")]
    if any(count < 2 * GPUS_PER_NODE or count % GPUS_PER_NODE for count in gpus):
        parser.error(f"--gpus requires multiples of {GPUS_PER_NODE} that fill at least two nodes, such as 16,64")
    if max(gpus) > MAX_GPUS:
        parser.error(f"--gpus must be at most {MAX_GPUS}")
    for name, value in options.items():
        if not math.isfinite(value):
            parser.error(f"--{name} must be a finite number")
        if value <= 0 and name in ("failures", "compute", "network", "ethernet"):
            parser.error(f"--{name} must be greater than 0")
        if value < 0:
            parser.error(f"--{name} must not be negative")
        if value > 1 and name in ("hangs", "broken"):
            parser.error(f"--{name} must be between 0 and 1")
    if shows_break_even:
        print_break_even(Assumptions(**options))
    else:
        print_tables(gpus, Assumptions(**options))


if __name__ == "__main__":
    main()
