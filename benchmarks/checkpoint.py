"""Measure how long a checkpoint pauses training on a disk with 60 s of added latency.

    python benchmarks/checkpoint.py [--keep MACHINE]

Two replica groups train the debug model, then a model with 1.1 GB of state. Requires root; takes about five minutes.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.arena import LARGE_BUDGETS, Arena, keep, until
from benchmarks.heal import FLAGS
from launcher.checkpoints.on_disk import list_checkpoints

SAVES = ["--experimental.custom_import=benchmarks.slow_disk", "--checkpoint.enable", "--checkpoint.interval=10"]
MODELS = {"6M": ["--training.steps=100000"], "94M": FLAGS[1:]}
HEAD = "| parameters | median step (s) | longest step (s) | longest pause for a save (s) |"


def measure(arena: Arena, flags: Sequence[str]) -> list[float]:
    """Train until a checkpoint is complete; the three times of the table."""
    settings = {**LARGE_BUDGETS, "TFT_MIN_STEP_SECONDS": "0.2", "TFT_EXTRA_ARGS": " ".join([*flags, *SAVES])}
    with arena.lighthouse(), arena.run(2, settings) as training:
        training.full(2, more_steps=2)
        until(lambda: list_checkpoints(training.dir.path / "checkpoint"), "a checkpoint is complete")
        if [len(training.told(group, "start")) for group in (0, 1)] != [1, 1]:
            raise SystemExit("a replica group has failed")

        commits = [t for t, _ in training.commits(0)]
        saves = [
            over["t"] - begun["t"]
            for group in (0, 1)
            for begun, over in pairwise(training.told(group, "busy"))
            if begun["what"] == "checkpoint"
        ]

    steps = [later - earlier for earlier, later in pairwise(commits[2:])]
    return [round(t, 2) for t in (statistics.median(steps), max(steps), max(saves))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    with Arena(nodes=2) as arena:
        found = {name: measure(arena, flags) for name, flags in MODELS.items()}
    rows = [f"| {name} | {' | '.join(map(str, times))} |" for name, times in found.items()]
    text = "\n".join([HEAD, "|---|---|---|---|", *rows])
    print(text)
    keep("checkpoint", options.keep, {"seconds": found}, text)
    sys.exit(max(times[-1] for times in found.values()) >= 1)


if __name__ == "__main__":
    main()
