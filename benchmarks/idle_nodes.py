"""Measure how much a run gains from idle nodes, and how long other jobs wait for those nodes.

    python -m benchmarks.idle_nodes [--minutes 3] [--seed 1] [--keep MACHINE]

A run trains in a four-node sandbox, first with one replica group and then with up to three more on idle nodes. In both
cases, other jobs that need one to three nodes arrive at the same random times. The weights of the two runs must match
after every step. Requires root.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from dataclasses import dataclass
from statistics import median

from benchmarks.support.arena import REPOSITORY, Arena, Training, wait_for
from benchmarks.support.results import keep
from launcher.common.timestamps import time_in
from launcher.monitor.watcher import Watcher
from launcher.run.directory import Outputs

NODES = 4
#: The step time of a single group, padded to resemble a GPU's.
STEP_SECONDS = 1.0
SETTINGS = {"TFT_MIN_STEP_SECONDS": str(STEP_SECONDS), "TORCHFT_LIGHTHOUSE": ""}
#: A step has one micro-batch for each possible group.
FLAGS = ("--training.steps=100000", "--training.seq_len=32", f"--training.global_batch_size={NODES}")
#: The mean interval between other jobs, and their shortest and longest duration.
MEAN_INTERVAL, SHORTEST, LONGEST = 25.0, 5, 25


@dataclass(frozen=True)
class Job:
    """Another user's job, which competes for the nodes."""

    after: float
    """Seconds after the previous job's submission."""
    nodes: int
    seconds: int


def random_jobs(seed: int, minutes: float) -> list[Job]:
    rng = random.Random(seed)  # noqa: S311
    at = 0.0
    result: list[Job] = []
    while True:
        job = Job(rng.expovariate(1 / MEAN_INTERVAL), rng.randint(1, NODES - 1), rng.randint(SHORTEST, LONGEST))
        at += job.after
        if at > 60 * minutes - LONGEST:
            return result
        result.append(job)


def measure(
    arena: Arena, up_to: int, others: list[Job], minutes: float
) -> tuple[int, list[float], dict[int, set[str]]]:
    """Train with at most ``up_to`` replica groups while the ``others`` jobs arrive.

    Return the number of steps, each other job's wait in seconds, and the weight hashes after each step.
    """
    options = ["configs/debug-cpu.toml", "--profile=sandbox", "--device=cpu", "--ranks-per-node=1", "--replicas=1"]
    if up_to > 1:
        options += [f"--up-to={up_to}", "--idle-flags=--partition=idle"]
    output = arena.sh(sys.executable, "-m", "launcher", "submit", *options, "--", *FLAGS, env=SETTINGS)
    name = output.partition("\nrun ")[2].partition(":")[0]
    run = Outputs(REPOSITORY / "outputs").find(name)
    slurm = arena.sandbox.slurm()

    try:
        wait_for(lambda: run.events(0).exists(), "the run starts")
        with Watcher.for_run(run, slurm) as watcher:
            training = Training(arena, run, watcher)
            wait_for(lambda: len(training.state.members) == up_to and training.state.step > 2, "all groups train")
            started = time.monotonic()
            first = training.state.step

            submitted = list[tuple[int, float]]()
            for job in others:
                time.sleep(job.after)
                flags = (f"--nodes={job.nodes}", "--exclusive", "--output=/dev/null", f"--wrap=sleep {job.seconds}")
                submitted.append((int(arena.sh("sbatch", "--parsable", *flags)), time.time()))
            time.sleep(max(0.0, started + 60 * minutes - time.monotonic()))

            steps = training.state.step - first
            now = time.time()  # For a pending job, Slurm reports an estimated start.
            starts = {job: min(now, time_in(slurm.jobs(job)[0].start) or now) for job, _ in submitted}
            return steps, [max(0.0, starts[job] - at) for job, at in submitted], training.weights()
    finally:
        arena.sh(sys.executable, "-m", "launcher", "cancel", "--now", name)


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--minutes", type=float, default=3.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    others = random_jobs(options.seed, options.minutes)
    rows = ["| | steps | longest wait of other jobs (s) | median wait (s) |", "|---|---|---|---|"]
    data, weights = {}, []
    with Arena(nodes=NODES) as arena:
        for name, up_to in ("one replica group", 1), (f"up to {NODES}, on idle nodes", NODES):
            steps, waits, hashes = measure(arena, up_to, others, options.minutes)
            weights.append(hashes)
            data[name] = {"steps": steps, "waits": waits}
            rows.append(f"| {name} | {steps} | {max(waits):.0f} | {median(waits):.0f} |")
            print(rows[-1], flush=True)

    both = weights[0].keys() & weights[1].keys()
    differ = sum(len(weights[0][step] | weights[1][step]) > 1 for step in both)
    text = (
        f"{options.minutes:g} minutes with {len(others)} other jobs of one to {NODES - 1} nodes on a cluster of "
        f"{NODES}. The weights differed at {differ} of {len(both)} steps that both runs completed."
    )
    rows += ["", text]
    print(rows[-1])
    keep("idle_nodes", options.keep, {"runs": data, "weights_that_differ": differ}, "\n".join(rows))


if __name__ == "__main__":
    main()
