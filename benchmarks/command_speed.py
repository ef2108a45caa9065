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

from benchmarks.support.arena import REPOSITORY
from benchmarks.support.results import keep

#: The maximum CPU time of each command, as a multiple of its baseline's.
LIMITS = {"launcher --help": 2.0, "launcher monitor": 12.0}
TURNS = 15
MEGABYTES, GROUPS = 300, 64
#: A group is lost at this interval, and is absent for this many steps.
LOSS_INTERVAL_STEPS, ABSENT_STEPS = 1000, 50


def log_lines() -> Iterator[str]:
    """Yield the log lines of a torchft-nightly 2026.10.26 lighthouse, for an endless run."""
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
        present = GROUPS - (step % LOSS_INTERVAL_STEPS >= LOSS_INTERVAL_STEPS - ABSENT_STEPS)
        quorum_id += step % LOSS_INTERVAL_STEPS in (0, LOSS_INTERVAL_STEPS - ABSENT_STEPS)
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S.000 [INFO] [torchft::lighthouse] - ", time.gmtime(now))
        yield from (f"{stamp}Received quorum request for replica {name}\n" for name in names[:present])
        yield f"{stamp}Quorum status: Fast quorum found! [{present}/{present}]\n"
        listed = ", ".join(member % step for member in members[:present])
        created = f"created: Some(Timestamp {{ seconds: {now}, nanos: 1 }})"
        yield f"{stamp}Quorum! Quorum {{ quorum_id: {quorum_id}, participants: [{listed}], {created} }}\n"
        step += 1
        now += 5


def write_log(path: Path) -> None:
    remaining = MEGABYTES * 1_000_000
    with path.open("w", encoding="ascii") as file:
        for line in log_lines():
            remaining -= file.write(line)
            if remaining < 0:
                break
    os.sync()  # Otherwise, writeback would disturb the measurement.


def cpu_seconds(command: Sequence[str]) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    # With its output sent to /dev/null, grep would stop at the first match.
    subprocess.run(command, check=True, capture_output=True, cwd=REPOSITORY, timeout=600)
    now = resource.getrusage(resource.RUSAGE_CHILDREN)
    return now.ru_utime + now.ru_stime - before.ru_utime - before.ru_stime


def ratio(command: Sequence[str], baseline: Sequence[str]) -> tuple[float, float]:
    """Return the median CPU time of ``command``, and its ratio to that of ``baseline``."""
    turns = [(cpu_seconds(command), cpu_seconds(baseline)) for _ in range(TURNS)]
    command_seconds, baseline_seconds = (statistics.median(each) for each in zip(*turns, strict=True))
    return command_seconds, command_seconds / baseline_seconds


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
