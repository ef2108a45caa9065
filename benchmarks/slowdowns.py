"""Slow down real runs and count how often the monitor diagnoses the cause correctly.

    python benchmarks/slowdowns.py [--times 10] [--together 3] [--kinds slow-disk,slow] [--keep MACHINE]

Runs with three replica groups train in a sandbox, and `launcher drill` injects each kind of slowdown in turn. The drill
waits until the monitor has a baseline speed, then checks the reported cause and rank or node. Several runs share the
machine, so their ranks simulate GPU computation (`like_a_gpu.py`). Requires root.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks import arena
from benchmarks.arena import REPOSITORY, Arena, keep, until
from launcher.tools.faults import FAULTS, SLOW_RANK_STAGES

GROUPS = 3
#: Nodes more than the runs need: Slurm takes its time to clean one up.
SPARE = 2
#: Seconds for a drill: until the monitor knows the run, and until it names the cause.
LIMIT = 1500
CAUSES = [name for name, kind in FAULTS.items() if kind.expected_slowdown or kind.stage_timeouts is SLOW_RANK_STAGES]
#: It takes a processor of the machine from all ranks: one run at a time, so many times in each.
ALONE = "busy-processor"
AGAIN = 4

FLAGS = (
    "--training.steps=100000",
    "--training.seq_len=32",
    "--checkpoint.enable",
    "--checkpoint.interval=10",
    "--experimental.custom_import=benchmarks.like_a_gpu",
)
SETTINGS = {"TFT_RANKS_PER_NODE": "2", "TFT_EXTRA_ARGS": " ".join(FLAGS), "MICRO_BATCH_SECONDS": "3"}
#: The same for `ALONE`, whose ranks need a processor for a good part of a step.
BUSY = {**SETTINGS, "MICRO_BATCH_SECONDS": "0.2"}


class Trial(NamedTuple):
    """One drill."""

    kind: str
    is_right: bool
    seconds: float
    """Until the monitor named the cause."""


def life(place: Arena, kinds: Sequence[str], number: int) -> Iterator[Trial]:
    """One run, which is slowed down in these ways. The next run has other slow groups."""
    with place.lighthouse(), place.run(GROUPS, BUSY if ALONE in kinds else SETTINGS) as training:
        until(lambda: len(training.state.members) == GROUPS, "all groups train")
        for turn, kind in enumerate(kinds, number):
            who = [] if FAULTS[kind].defaults_to_first_group else [f"--replica={turn % GROUPS}"]
            argv = [sys.executable, "-m", "launcher", "drill", kind, training.dir.name, "--yes", *who]
            done = subprocess.run(
                argv, env=place.env, cwd=REPOSITORY, capture_output=True, text=True, timeout=LIMIT, check=False
            )

            told = done.stdout + done.stderr
            seconds = [float(line.split()[0]) for line in told.splitlines() if " s after the failure: " in line]
            print(f"{time.strftime('%H:%M:%S')} {kind}: {'right' if done.returncode == 0 else told}", flush=True)
            yield Trial(kind, done.returncode == 0, max(seconds, default=0.0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--times", type=int, default=10, help="trials per cause")
    parser.add_argument("--together", type=int, default=3, help="number of concurrent runs")
    parser.add_argument("--kinds", type=lambda text: text.split(","), default=CAUSES)
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()
    arena.patience_factor = 2.0

    others = [kind for kind in options.kinds if kind != ALONE]
    found: list[Trial] = []

    def live(number: int) -> None:
        chance = random.Random(number)  # noqa: S311
        found.extend(life(place.beside(), chance.sample(others, len(others)), number))

    with Arena(nodes=GROUPS * options.together + SPARE, network=True) as place:
        if others:
            with ThreadPoolExecutor(options.together) as pool:
                list(pool.map(live, range(options.times)))
        if ALONE in options.kinds:
            for first in range(0, options.times, AGAIN):
                found.extend(life(place, [ALONE] * min(AGAIN, options.times - first), first))

    rows = [
        "| injected slowdown | correct cause and location | time to diagnose: median, maximum (s) |",
        "|---|---|---|",
    ]
    for kind in options.kinds:
        trials = [trial for trial in found if trial.kind == kind]
        took = sorted(trial.seconds for trial in trials)
        right = sum(trial.is_right for trial in trials)
        rows.append(f"| `{kind}` | {right} of {len(trials)} | {took[len(took) // 2]:.0f}, {took[-1]:.0f} |")
    print("\n".join(rows))
    keep("slowdowns", options.keep, {"trials": [trial._asdict() for trial in found]}, "\n".join(rows))
    sys.exit(not all(trial.is_right for trial in found))


if __name__ == "__main__":
    main()
