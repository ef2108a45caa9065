"""Estimate the share of training time lost in steps, and to saves, time limits and failures, as in when-to-use.md.

    python docs/getting-started/need.py                            # a replacement node is available immediately
    python docs/getting-started/need.py --queue 120                # a replacement node takes two hours
    python docs/getting-started/need.py --failures 24 --gpus 64    # nodes fail more often
    python docs/getting-started/need.py --split --gpus 64,2048     # where the time goes
    python docs/getting-started/need.py --break-even               # the sizes at which replica groups save GPU time

Times are in minutes unless another unit is given. The model is in lost_time.py, and needs only the standard library.
Besides the options below, it assumes the following:

- Replica groups have one node up to 256 GPUs. With one sample per GPU or more GPUs, they have up to eight nodes, as
  long as that leaves 16 groups. They save at the intervals that the manual advises.
- The base case has 4 million tokens per step, adjusted to one to eight samples per GPU. The shipped batch has 0.5
  million, or one sample per GPU if that is more.
- The other systems use plain hybrid sharded data parallelism (HSDP), and shard like the groups. They all-reduce once
  per step, whereas torchtitan 0.2.2 does so after every micro-batch, and therefore loses more.
- Their saves cost as much as the kit's, and stopping for the time limit costs two minutes. NVRx and the guardian avoid
  Slurm's requeue delay. The retry script and NVRx pay for spare nodes wherever that saves time.

--break-even uses the elastic batch if a node takes hours. It reports a win only if replica groups still lead with twice
the host time per step, and also with a pause of 30 s.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable
from dataclasses import fields, replace
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))  # The root of a clone, in which nothing has to be installed.
sys.path.insert(0, str(Path(__file__).parent))

import lost_time
from lost_time import GPUS_PER_NODE, MINUTES_PER_DAY, Assumptions, Scenario

#: The base case has 4 million tokens per step, which is this many times the shipped batch.
LARGE_BATCH_FACTOR = 8
#: The tables also show a replacement node that takes this long.
SLOW_REPLACEMENT_MINUTES = 240
#: The pause of replica groups at a failure if NCCL reconnects slowly.
LONG_PAUSE_MINUTES = 0.5
#: The sizes in the break-even table. They end at the practical limit of 64 groups.
COMPARED_NODE_COUNTS = (2, 8, 16, 32, 64, 128, 256, 512)
MAX_GPUS = 16384
#: A shorter time limit leaves no time for training between the start and the notice.
MIN_LIMIT_MINUTES = 20

SCRIPT = "HSDP with a retry script"
ONE_GROUP = "One replica group"
FIXED = "Replica groups, fixed batch"
ELASTIC = "Replica groups, elastic batch"
SYSTEMS: dict[str, Callable[[Scenario], float]] = {
    "Manual resubmission": lost_time.manual_loss,
    SCRIPT: lost_time.hsdp_loss,
    "`launcher run`": lost_time.launcher_run_loss,
    "NVRx": lost_time.nvrx_loss,
    ONE_GROUP: lost_time.one_group_loss,
    FIXED: lost_time.replica_group_loss,
    ELASTIC: lambda run: lost_time.replica_group_loss(replace(run, is_elastic=True, has_auto_batch=True)),
}


def list_worse_cases(assumed: Assumptions) -> list[Assumptions]:
    """Vary the two costs of replica groups that no GPU has confirmed. A lead that either one removes is a tie."""
    return [replace(assumed, host=2 * assumed.host), replace(assumed, pause=LONG_PAUSE_MINUTES)]


def make_base_case(nodes: int, assumed: Assumptions) -> Scenario:
    return Scenario(
        nodes=nodes,
        assumed=assumed,
        batch_factor=LARGE_BATCH_FACTOR,
        gigabytes_per_second=assumed.network,
        has_auto_batch=True,
    )


def make_shipped_case(nodes: int, assumed: Assumptions) -> Scenario:
    return Scenario(nodes=nodes, assumed=assumed, gigabytes_per_second=assumed.network)


def calculate_column(nodes: int, assumed: Assumptions) -> dict[str, float]:
    """Map the label cells of each row to the share of time lost."""
    base = make_base_case(nodes, assumed)
    slow = replace(base, assumed=replace(assumed, queue=SLOW_REPLACEMENT_MINUTES))
    cases = [
        ("Base case", base, list(SYSTEMS)),
        ("Shipped batch", make_shipped_case(nodes, assumed), [SCRIPT, "NVRx", ONE_GROUP, FIXED, ELASTIC]),
        ("No time limit", replace(base, assumed=replace(assumed, limit=0)), [SCRIPT, "NVRx", FIXED]),
        ("A node takes 4 hours", slow, [SCRIPT, "NVRx", ONE_GROUP, FIXED, ELASTIC]),
        ("No overlap", replace(base, overlaps=False), [FIXED]),
        ("Ethernet", replace(base, gigabytes_per_second=assumed.ethernet), [SCRIPT, FIXED]),
    ]
    return {f"{case} | {name}": SYSTEMS[name](scenario) for case, scenario, names in cases for name in names}


def format_percent(share: float) -> str:
    """Format a share as a percentage, with one decimal place below 10%."""
    if share < 0.0005:
        return "< 0.1%"
    return f"{share:.1%}" if share < 0.0995 else f"{share:.0%}"


def print_losses(gpus: list[int], assumed: Assumptions) -> None:
    """Print a Markdown table with one column for each GPU count."""
    columns = [calculate_column(count // GPUS_PER_NODE, assumed) for count in gpus]
    print("| Case | System | " + " | ".join(f"{count:,} GPUs" for count in gpus) + " |")
    print("|---" * (2 + len(gpus)) + "|")
    for labels in columns[0]:
        print(f"| {labels} | " + " | ".join(format_percent(column[labels]) for column in columns) + " |")
    days = [1 / assumed.failures_per_minute(count // GPUS_PER_NODE) / MINUTES_PER_DAY for count in gpus]
    print("| | *Days between failures* | " + " | ".join(f"{interval:.3g}" for interval in days) + " |")

    for count in gpus:
        step = make_shipped_case(count // GPUS_PER_NODE, assumed).step
        if step.micro_batches % step.groups:
            print(
                f"\nOn {count} GPUs, {step.groups} replica groups cannot share the shipped {step.micro_batches} "
                "micro-batches evenly, so the fixed batch's loss includes idle GPUs. The other rows avoid that with "
                "--micro-batches-per-group auto."
            )


def print_split(gpus: list[int], assumed: Assumptions) -> None:
    """Print the causes of the losses in the base case."""
    print("| GPUs | System | Steps | Saves | Time limits | Failures |")
    print("|---" * 6 + "|")
    for count, name in product(gpus, (SCRIPT, ONE_GROUP, FIXED, ELASTIC)):
        parts = lost_time.split_loss(SYSTEMS[name], make_base_case(count // GPUS_PER_NODE, assumed))
        print(f"| {count:,} | {name} | " + " | ".join(f"{part:z.2%}" for part in parts) + " |")


def compare_with_peer(run: Scenario, peer: Callable[[Scenario], float]) -> str:
    """Return whether replica groups win, tie or lose."""
    peer_loss = peer(run)
    if lost_time.replica_group_loss(run) >= peer_loss:
        return "Loss"
    worse_runs = (replace(run, assumed=worse) for worse in list_worse_cases(run.assumed))
    return "Win" if all(lost_time.replica_group_loss(worse) < peer_loss for worse in worse_runs) else "Tie"


def print_break_even(assumed: Assumptions) -> None:
    """Print at which sizes replica groups lose less time than each peer, on InfiniBand."""
    sizes = " | ".join(f"{GPUS_PER_NODE * nodes:,}" for nodes in COMPARED_NODE_COUNTS)
    print(f"| Batch | Wait for a node | Against | {sizes} GPUs |")
    print("|---" * (3 + len(COMPARED_NODE_COUNTS)) + "|")
    batches = {"4 million tokens": LARGE_BATCH_FACTOR, "Shipped": 1}
    waits = {"None": 0, "4 hours": SLOW_REPLACEMENT_MINUTES}
    peers = {"Retry script": lost_time.hsdp_loss, "NVRx": lost_time.nvrx_loss}
    for batch, wait, peer in product(batches, waits, peers):
        run = Scenario(
            nodes=COMPARED_NODE_COUNTS[0],
            assumed=replace(assumed, queue=waits[wait]),
            batch_factor=batches[batch],
            gigabytes_per_second=assumed.network,
            is_elastic=waits[wait] > 0,
        )
        cells = [compare_with_peer(replace(run, nodes=nodes), peers[peer]) for nodes in COMPARED_NODE_COUNTS]
        print(f"| {batch} | {wait} | {peer} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--gpus", default="16,64,256,512,2048", help=f"comma-separated GPU counts, at {GPUS_PER_NODE} per node"
    )
    tables = parser.add_mutually_exclusive_group()
    tables.add_argument("--split", action="store_true", help="print the causes of the base case's losses")
    tables.add_argument("--break-even", action="store_true", help="print the break-even sizes instead of the losses")
    for assumption in fields(Assumptions):
        description = assumption.metadata["description"]
        if assumption.default is not None:
            description += f" (default: {assumption.default:g})"
        parser.add_argument(f"--{assumption.name}", type=float, default=assumption.default, help=description)
    options = vars(parser.parse_args())
    shows_break_even = options.pop("break_even")
    shows_split = options.pop("split")
    for name in ("gpus", "queue"):
        if shows_break_even and options[name] != parser.get_default(name):
            print(f"warning: --break-even ignores --{name}, because its table varies that value", file=sys.stderr)

    gpus = [int(count) if count.strip().isdecimal() else 0 for count in options.pop("gpus").split(",")]
    if any(count < 2 * GPUS_PER_NODE or count % GPUS_PER_NODE for count in gpus):
        parser.error(f"--gpus requires multiples of {GPUS_PER_NODE} that fill at least two nodes, such as 16,64")
    if max(gpus) > MAX_GPUS:
        parser.error(f"--gpus must be at most {MAX_GPUS}")
    for name, value in options.items():
        if value is None:
            continue
        if not math.isfinite(value):
            parser.error(f"--{name} must be a finite number")
        if value <= 0 and name in ("failures", "compute", "network", "ethernet", "days"):
            parser.error(f"--{name} must be greater than 0")
        if value < 0:
            parser.error(f"--{name} must not be negative")
        if value > 1 and name in ("hangs", "broken", "common"):
            parser.error(f"--{name} must be between 0 and 1")
    if 0 < options["limit"] < MIN_LIMIT_MINUTES:
        parser.error(f"--limit must be at least {MIN_LIMIT_MINUTES} minutes, or 0 for no time limit")
    if shows_break_even:
        print_break_even(Assumptions(**options))
    elif shows_split:
        print_split(gpus, Assumptions(**options))
    else:
        print_losses(gpus, Assumptions(**options))


if __name__ == "__main__":
    main()
