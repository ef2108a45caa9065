"""Measure the CPU time of two commands relative to a baseline for the work that they cannot avoid.

    python benchmarks/command_speed.py [--keep MACHINE]

The baseline for `launcher --help` is importing typer, the CLI library. `launcher monitor --once` reads a 300 MB
lighthouse log of 64 replica groups, and its baseline is `grep -c 'Quorum!'` on the same log.

Each command alternates with its baseline, and the result is the ratio of their medians. All are single-threaded and CPU
time is measured, so the ratio depends little on the machine or its load.
"""

from __future__ import annotations

import argparse
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.support.arena import REPOSITORY, keep

#: Most that a command may take, as a multiple of the other one.
LIMITS = {"launcher --help": 2.0, "launcher monitor": 12.0}
TURNS = 15
MEGABYTES, GROUPS = 300, 64
#: Steps after which a group is lost, and for which it is away.
LOSS_EVERY, AWAY = 1000, 50


def log_lines() -> Iterator[str]:
    """What a lighthouse of torchft-nightly 2026.10.26 writes, in an endless run."""
    quorum_id = 1
    now = 1_795_180_000
    handle = '"{\\"id\\": \\"7a9522e6a71e4024b5ce4f14b2191c56\\", \\"store\\": \\"w:38455\\"}"'
    names = [f"torchtitan_ft_{group}:{group:08x}-c44d-433e-8c94-5e8f1c3c86cb" for group in range(GROUPS)]
    members = [
        f'QuorumMember {{ replica_id: "{name}", address: "http://worker-{group}:39749", store_address: '
        f'"worker-{group}:45865", step: %d, world_size: 8, shrink_only: false, commit_failures: 0, data: "", '
        f"reconfigure_handles: [{', '.join([handle] * 8)}] }}"
        for group, name in enumerate(names)
    ]
    step = 0
    while True:
        there = GROUPS - (step % LOSS_EVERY >= LOSS_EVERY - AWAY)
        quorum_id += step % LOSS_EVERY in (0, LOSS_EVERY - AWAY)
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S.000 [INFO] [torchft::lighthouse] - ", time.gmtime(now))
        yield from (f"{stamp}Received quorum request for replica {name}\n" for name in names[:there])
        yield f"{stamp}Quorum status: Fast quorum found! [{there}/{there}]\n"
        listed = ", ".join(member % step for member in members[:there])
        created = f"created: Some(Timestamp {{ seconds: {now}, nanos: 1 }})"
        yield f"{stamp}Quorum! Quorum {{ quorum_id: {quorum_id}, participants: [{listed}], {created} }}\n"
        step += 1
        now += 5


def write_log(path: Path) -> None:
    left = MEGABYTES * 1_000_000
    with path.open("w", encoding="ascii") as file:
        for line in log_lines():
            left -= file.write(line)
            if left < 0:
                break
    os.sync()  # else the machine is still busy with writing it


def seconds_of(command: Sequence[str]) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    # Into /dev/null, grep would stop at the first match.
    subprocess.run(command, check=True, capture_output=True, cwd=REPOSITORY, timeout=600)
    now = resource.getrusage(resource.RUSAGE_CHILDREN)
    return now.ru_utime + now.ru_stime - before.ru_utime - before.ru_stime


def ratio(command: Sequence[str], other: Sequence[str]) -> tuple[float, float]:
    """Seconds of a command, and how many times as long it takes as the other one."""
    turns = [(seconds_of(command), seconds_of(other)) for _ in range(TURNS)]
    mine, others = (statistics.median(each) for each in zip(*turns, strict=True))
    return mine, mine / others


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    launcher = [sys.executable, "-m", "launcher"]
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "lighthouse.log")
        write_log(log)
        measured = {
            "launcher --help": ratio([*launcher, "--help"], [sys.executable, "-c", "import typer"]),
            "launcher monitor": ratio(
                [*launcher, "monitor", "--once", "--lighthouse-log", str(log)], ["grep", "-c", "Quorum!", str(log)]
            ),
        }

    rows = [f"| `{name}` | {s:.2f} s | {times:.1f} | {LIMITS[name]:g} |" for name, (s, times) in measured.items()]
    header = "| command | CPU time | ratio to baseline | maximum allowed ratio |"
    note = (
        f"The baseline for `launcher --help` is `python -c 'import typer'`. `launcher monitor` reads a {MEGABYTES} "
        f"MB lighthouse log, and its baseline is `grep -c 'Quorum!'` on the same log. Medians of {TURNS} alternating"
        " runs."
    )
    table = "\n".join([header, "|---|---|---|---|", *rows, "", note]) + "\n"
    print(table, end="")
    keep("command_speed", options.keep, measured, table)


if __name__ == "__main__":
    main()
