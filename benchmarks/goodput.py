"""Measure what each kind of failure costs the kit, stock torchft and HSDP, on a scale model of the Llama 3.1 8B job.

    python benchmarks/goodput.py [--runs 3] [--skip TEXT …] [--resume] [--keep MACHINE]

Requires root and an idle machine for about two hours. Each finished run is appended to ``outputs/goodput.jsonl``, and
``--resume`` continues from there.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.support import goodput_report
from benchmarks.support.arena import REPOSITORY
from benchmarks.support.results import keep
from benchmarks.support.scaled_run import (
    HANG,
    KILL,
    NODE_DOWN,
    POWER_LOSS,
    SAVE,
    STALL,
    Event,
    Record,
    ScaledRun,
    start_run,
)
from benchmarks.support.scaled_systems import COMPARED_SYSTEMS, DEFAULT_NODE_TIMEOUT, TWO_NODE_GROUPS, System
from benchmarks.support.trials import prepare_host

RECORDS = REPOSITORY / "outputs" / "goodput.jsonl"
#: The hang comes first. For an hour after a heal or a stall, the kit waits longer before it excludes a late group.
EVENTS = HANG, SAVE, STALL, KILL, NODE_DOWN, POWER_LOSS


class Experiment(NamedTuple):
    """One run of a system, on a new cluster."""

    system: System
    seed: int
    disturb: Callable[[ScaledRun, random.Random, Record], None]


def measure_events(events: Sequence[Event], run: ScaledRun, rng: random.Random, record: Record) -> None:
    """Inject each event at a random phase of a step once the system has recovered, and record what it cost."""
    for event in events:
        if event.is_fatal and run.system.rolls_back:
            run.measure(SAVE, phase=0)
        before = run.steps()[-1]
        lost = record["lost_seconds"][event.name] = run.measure(event, 0 if event is SAVE else rng.random())
        record.setdefault("missing_group_seconds", {})[event.name] = run.missing_group_seconds(before)
        print(f"{time.strftime('%H:%M:%S')}   {event.name}: {lost} s", flush=True)


def plan_experiments(runs: int) -> Iterator[Experiment]:
    """Yield the runs in an order in which the systems take turns. Runs with the same seed get the same phases."""
    for seed in range(1, runs + 1):
        for system in COMPARED_SYSTEMS:
            yield Experiment(system, seed, partial(measure_events, EVENTS))
        yield Experiment(TWO_NODE_GROUPS, seed, partial(measure_events, (NODE_DOWN, POWER_LOSS)))
    yield Experiment(DEFAULT_NODE_TIMEOUT, 1, partial(measure_events, (POWER_LOSS,)))


def run_experiment(experiment: Experiment) -> Record:
    system, seed, disturb = experiment
    print(f"{time.strftime('%H:%M:%S')} {system.name}, seed {seed}", flush=True)
    with start_run(system) as run:
        print(f"{time.strftime('%H:%M:%S')}   steps without failures: {run.step_seconds}", flush=True)
        record = Record(system=system.name, seed=seed, step_seconds=run.step_seconds, lost_seconds={})
        disturb(run, random.Random(seed), record)  # noqa: S311
    return record


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=3, help="failures of each kind per system")
    parser.add_argument("--skip", nargs="+", default=[], metavar="TEXT", help="omit systems with TEXT in their name")
    parser.add_argument("--resume", action="store_true", help=f"keep the finished runs in outputs/{RECORDS.name}")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("--runs must be at least 1")

    prepare_host()
    with RECORDS.open("a+" if options.resume else "w+") as file:
        file.seek(0)
        records: list[Record] = [json.loads(line) for line in file]
        finished = {(record["system"], record["seed"]) for record in records}
        for experiment in plan_experiments(options.runs):
            is_skipped = any(text in experiment.system.name for text in options.skip)
            if not is_skipped and (experiment.system.name, experiment.seed) not in finished:
                records.append(run_experiment(experiment))
                print(json.dumps(records[-1]), file=file, flush=True)

    text = goodput_report.format_report(records)
    print(text)
    keep("goodput", options.keep, {"runs": records}, text)


if __name__ == "__main__":
    main()
