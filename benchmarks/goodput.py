"""Compare how many tokens four systems train on under the same seeded schedule of failures.

    python benchmarks/goodput.py [--runs 3] [--seed 1] [--systems …] [--keep MACHINE]

Requires root and an idle machine for about 20 minutes per run.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypedDict

sys.path.insert(0, str(Path(__file__).parent.parent))

import psutil

from benchmarks.support.hsdp_system import SAVE_EVERY, HsdpJob
from benchmarks.support.results import keep
from benchmarks.support.sample_log import first_training_times
from benchmarks.support.torchft_systems import (
    RANK_HUNG,
    RANK_KILLED,
    RANKS,
    SEQUENCE_LENGTH,
    TUNED_BASELINE,
    LauncherRun,
    TitanRun,
    TorchftRun,
    Workload,
)
from benchmarks.support.trials import NODE_DOWN, POWER_LOSS, RESUME_NODES, Failure, prepare_host, production_cluster
from tests.production_cluster.cluster import Cluster
from tests.support.waiting import eventually

Job = TorchftRun | HsdpJob

#: With shorter steps, the training of four systems leaves two cores too little time for restarts.
WORKLOAD = Workload(step_seconds=4.0, groups=3, module="counted_llamas")
SAMPLES_PER_SECOND = WORKLOAD.groups * RANKS / WORKLOAD.step_seconds
SYSTEMS: dict[str, Callable[[Cluster, Workload], Job]] = {
    "launcher, elastic batch": partial(LauncherRun, variables="TFT_BATCH_SCHEDULE=elastic"),
    "launcher, fixed batch": LauncherRun,
    TUNED_BASELINE: partial(TitanRun, tuned=True),
    "HSDP with requeue, tuned": HsdpJob,
}
#: Training before the first failure, which shows whether a system reaches the full rate.
LEAD_IN_SECONDS = 32.0
#: The range of the interval between failures, and the time after the last one. Every system can recover in between.
GAP_SECONDS, LAST_GAP_SECONDS = (140, 150), 480
#: The offset between the schedules of two systems, so that they do not restart at the same time.
STAGGER_SECONDS = 35.0
METHOD = f"""\
{WORKLOAD.groups} replica groups with {RANKS} ranks each train a tiny model, with steps padded to \
{WORKLOAD.step_seconds:.0f} s and one spare node.
Hooks in torch log the samples of each optimizer step, and each distinct sample counts once. **Goodput** is the number
of tokens in {{seconds:.0f}} s of wall time, divided by the number at the full rate. The other columns convert the
tokens missing after each failure into seconds of training, to within one step. Cells show the median and the range of
{{runs}}.

The schedule (seed {{seed}}) has {{schedule}}.
That is far more failures than a real cluster has, and the padding hides each system's [step cost](#step-cost), so the
table ranks only the cost of recovery. The systems run side by side on separate clusters, with their schedules
{STAGGER_SECONDS:.0f} s apart, and kept the CPUs {{cpu_percent:.0f}}% busy on average.

The HSDP job runs torchtitan's own trainer under the tuned `torchrun` of [Comeback](#comeback), with 30 s collective
timeouts and a checkpoint every {SAVE_EVERY} steps. The tiny model makes its saves almost free. Its restarts are slower
than on separate nodes, because all of its ranks import torch on the same cores."""


class Period(NamedTuple):
    """The time from one failure to the next."""

    failure: Failure
    seconds: float


class Result(TypedDict):
    system: str
    tokens: int
    goodput: float
    lost_seconds: dict[str, float]
    """The training time lost in the lead-in and after each failure."""


def make_schedule(seed: int) -> list[Period]:
    """Shuffle the failures and draw their gaps. The power loss is last, because the baselines then wait for Slurm."""
    rng = random.Random(seed)  # noqa: S311
    failures = rng.sample([RANK_KILLED, RANK_HUNG, NODE_DOWN], 3)
    periods = [Period(failure, round(rng.uniform(*GAP_SECONDS), 1)) for failure in failures]
    return [
        Period(Failure("no failure", lambda job: None), LEAD_IN_SECONDS),
        *periods,
        Period(POWER_LOSS, LAST_GAP_SECONDS),
    ]


def summarize(system: str, sample_times: Sequence[float], start: float, schedule: Sequence[Period]) -> Result:
    """Count the samples in each period of a schedule that began at ``start``."""
    edges = list(itertools.accumulate((period.seconds for period in schedule), initial=start))
    counts = [sum(begin <= t < end for t in sample_times) for begin, end in itertools.pairwise(edges)]
    lost = {
        period.failure.name: round(period.seconds - count / SAMPLES_PER_SECOND, 1)
        for period, count in zip(schedule, counts, strict=True)
    }
    goodput = sum(counts) / SAMPLES_PER_SECOND / (edges[-1] - start)
    return Result(system=system, tokens=sum(counts) * SEQUENCE_LENGTH, goodput=round(goodput, 4), lost_seconds=lost)


def start_job(system: str, cluster: Cluster) -> Job:
    """Submit a system's job, and wait until all of its ranks have trained."""
    cluster.run("mkdir ~/samples")
    job = SYSTEMS[system](cluster, WORKLOAD)
    ranks = WORKLOAD.groups * RANKS
    eventually(lambda: len(list((cluster.home / "samples").iterdir())) >= ranks, 300, f"{system} trains")
    return job


def follow_schedule(system: str, job: Job, start: float, schedule: Sequence[Period]) -> Result:
    """Inject each failure at its time, unless the victim has not recovered from the previous one."""
    due = start
    for period in schedule:
        time.sleep(max(0.0, due - time.time()))
        job.cluster.root(RESUME_NODES, code=None)  # Repair the node of an earlier failure. Fails if no node is down.
        try:
            period.failure.inject(job)
        except (AssertionError, IndexError, ValueError, psutil.NoSuchProcess):
            print(f"{system}: skipped {period.failure.name!r}, because the victim is still down", flush=True)
        due += period.seconds
    time.sleep(max(0.0, due - time.time()))

    result = summarize(system, first_training_times(job.cluster.home / "samples"), start, schedule)
    print(time.strftime("%H:%M:%S"), result, flush=True)
    return result


def run_side_by_side(systems: Sequence[str], schedule: Sequence[Period]) -> tuple[list[Result], float]:
    """Return each system's result, and the machine's CPU utilization during the schedules in percent."""
    with contextlib.ExitStack() as stack:
        jobs = [start_job(system, stack.enter_context(production_cluster(WORKLOAD.groups + 1))) for system in systems]
        starts = [time.time() + STAGGER_SECONDS * index for index in range(len(jobs))]
        psutil.cpu_percent()  # Starts the measurement.
        with ThreadPoolExecutor(len(jobs)) as pool:
            results = list(pool.map(partial(follow_schedule, schedule=schedule), systems, jobs, starts))
        return results, psutil.cpu_percent()


def format_spread(values: Sequence[float], template: str) -> str:
    """Format the median, and the range if it is visible after rounding."""
    low, median, high = (template.format(value) for value in (min(values), statistics.median(values), max(values)))
    return median if low == high else f"{median} ({low} to {high})"


def format_results(results: Sequence[Result], schedule: Sequence[Period], seed: int, cpu_percent: float) -> str:
    names = [period.failure.name for period in schedule]
    rows = [["", "goodput", *names], ["---"] * (2 + len(names))]
    for system in SYSTEMS:
        if own := [result for result in results if result["system"] == system]:
            lost = [format_spread([one["lost_seconds"][name] for one in own], "{:z.0f} s") for name in names]
            rows.append([system, format_spread([one["goodput"] for one in own], "{:.1%}"), *lost])

    *times, seconds = itertools.accumulate(period.seconds for period in schedule)
    failures = ", ".join(f"{name} at {t:.0f} s" for name, t in zip(names[1:], times, strict=True))
    runs = len(results) // (len(rows) - 2)
    method = METHOD.format(
        seconds=seconds, runs=f"{runs} run{'s' * (runs > 1)}", seed=seed, schedule=failures, cpu_percent=cpu_percent
    )
    caption = "Goodput, and the training time lost before the first failure and after each failure:"
    return "\n".join([caption, "", *(f"| {' | '.join(row)} |" for row in rows), "", method])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seed", type=int, default=1, help="random seed for the failure schedule")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    prepare_host()
    schedule = make_schedule(options.seed)
    results, cpu_percents = list[Result](), list[float]()
    for run in range(options.runs):
        first = run % len(options.systems)  # Rotate the order, so that no system always follows the same neighbor.
        new_results, cpu_percent = run_side_by_side([*options.systems[first:], *options.systems[:first]], schedule)
        results += new_results
        cpu_percents.append(cpu_percent)

        text = format_results(results, schedule, options.seed, statistics.mean(cpu_percents))
        keep("goodput", options.keep, {"seed": options.seed, "cpu_percent": cpu_percents, "results": results}, text)
        print(text)


if __name__ == "__main__":
    main()
