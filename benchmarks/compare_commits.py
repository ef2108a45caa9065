"""Compare a failure-free step of several commits with stock torchft's, in one run.

    python -m benchmarks.compare_commits e5f0ed94 db863aa0 HEAD [--groups 2] [--steps 40] [--runs 3] [--keep MACHINE]

Each commit trains the workload of its own `step_cost.py`, with the packages of this environment. The commits take turns
after every step, so that a drift of the machine affects them all.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median

from benchmarks.step_cost import format_range
from benchmarks.support.arena import REPOSITORY
from benchmarks.support.results import format_table, keep
from benchmarks.support.step_cost_setup import STOCK_TORCHFT

#: Trains one step for each line of input, and prints its duration. `start_system` limits the time of a step.
SERVE_STEPS = """
import sys
from benchmarks import step_cost

step_cost.prepare_ranks()
with step_cost.start_system(getattr(step_cost, sys.argv[1]), step_cost.LARGE_TENSORS, int(sys.argv[2])) as train:
    for _ in sys.stdin:
        print(max(rank.seconds for rank in train(1)[0]), flush=True)
"""

#: The durations of one run's steps, by system.
Run = Mapping[str, Sequence[float]]


def check_out(commit: str, folder: Path) -> str:
    """Extract a commit into ``folder``, and return its label."""

    def git(*arguments: str) -> bytes:
        return subprocess.check_output(["git", *arguments], cwd=REPOSITORY, timeout=60)

    subprocess.run(["tar", "-x", "-C", folder], input=git("archive", commit), check=True, timeout=60)
    return f"`{git('rev-parse', '--short=8', commit).decode().strip()}`"


@contextlib.contextmanager
def start_trainer(checkout: Path, system: str, groups: int) -> Iterator[Callable[[], float]]:
    """Yield a function that trains one step, and returns its duration."""
    argv = [sys.executable, "-c", SERVE_STEPS, system, str(groups)]
    env = {**os.environ, "PYTHONPATH": str(checkout)}
    with subprocess.Popen(argv, cwd=checkout, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def train_step() -> float:
            assert process.stdin
            assert process.stdout
            process.stdin.write(b"\n")
            process.stdin.flush()
            return round(float(process.stdout.readline()), 3)

        yield train_step


def measure(systems: Mapping[str, tuple[Path, str]], groups: int, steps: int) -> Run:
    seconds: dict[str, list[float]] = {name: [] for name in systems}
    with contextlib.ExitStack() as stack:
        trainers = {name: stack.enter_context(start_trainer(*system, groups)) for name, system in systems.items()}
        for train_step in trainers.values():
            train_step()  # The heap still grows in the second step.
        for step in range(steps):
            for name in random.Random(step).sample(list(trainers), len(trainers)):  # noqa: S311
                seconds[name].append(trainers[name]())
    return seconds


def format_tables(runs: Sequence[Run]) -> dict[str, str]:
    def ratio(run: Run, name: str) -> float:
        return median(ours / theirs for ours, theirs in zip(run[name], run[STOCK_TORCHFT.name], strict=True))

    commits = [name for name in runs[0] if name != STOCK_TORCHFT.name]
    rows = [[name, format_range([ratio(run, name) for run in runs])] for name in commits]
    return {"table": format_table([["Commit", "Step time, as a ratio to stock torchft"], *rows])}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("commits", nargs="+", help="1.15.0 or later; stock torchft runs as in the last one")
    parser.add_argument("--groups", type=int, default=2)
    parser.add_argument("--steps", type=int, default=40, help="measured steps of each run")
    parser.add_argument("--runs", type=int, default=3, help="how often each system is launched and measured")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as root:
        systems = {}
        for commit in options.commits:
            checkout = Path(tempfile.mkdtemp(dir=root))
            systems[check_out(commit, checkout)] = checkout, "BUILTIN_TRAINER"
        # Each system needs its own checkout, in which it creates its key and its log.
        checkout = Path(tempfile.mkdtemp(dir=root))
        check_out(options.commits[-1], checkout)
        systems[STOCK_TORCHFT.name] = checkout, "STOCK_TORCHFT"
        runs = [measure(systems, options.groups, options.steps) for _ in range(options.runs)]

    tables = format_tables(runs)
    print(tables["table"])
    keep("compare_commits", options.keep, {"seconds": runs}, tables)


if __name__ == "__main__":
    main()
