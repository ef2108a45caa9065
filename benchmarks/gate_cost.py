"""Compare a step, a killed rank and a power loss with and without the gate that closes a run's ports.

    python -m benchmarks.gate_cost [--keep MACHINE]

Requires root and an idle machine for about four minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import time
from collections.abc import Callable, Mapping
from itertools import pairwise
from statistics import median
from typing import Any

import psutil

from benchmarks.support.arena import REPOSITORY, wait_for
from benchmarks.support.results import format_table, keep
from benchmarks.support.trials import prepare_host, production_cluster
from launcher.run.directory import RunDir
from tests.production_cluster.cluster import Cluster

#: A tiny model makes the steps short, so that any cost per step stands out.
SUBMIT = (
    "TFT_RESTARTS=1000 launcher submit configs/debug-cpu.toml --replicas 2 -- --training.steps=1000000 "
    "--model.sizes.dim=32 --model.sizes.n_layers=1 --training.seq_len=16 --checkpoint.no-enable"
)
BASELINE = REPOSITORY / "benchmarks" / "workloads" / "without_gate.py"
WARM_UP_STEPS = 20
STEP_WINDOW_SECONDS = 15
KILLS = 3

#: The seconds of each repetition, by the name of the measure.
Times = dict[str, list[float]]


def read_events(run: RunDir, group: int, kind: str) -> list[dict[str, Any]]:
    path = run.events(group)
    complete_lines = path.read_text().rpartition("\n")[0].splitlines() if path.exists() else []
    return [event for event in map(json.loads, complete_lines) if event["kind"] == kind]


def commit_times(run: RunDir, group: int, first_attempt: int = 1) -> list[float]:
    commits = read_events(run, group, "commit")
    return [event["t"] for event in commits if event["committed"] and event["attempt"] >= first_attempt]


def wait_for_steps(run: RunDir, group: int, attempt: int) -> None:
    def has_trained() -> bool:
        time.sleep(1.0)  # Reading the events more often would slow the ranks down.
        return len(commit_times(run, group, attempt)) > WARM_UP_STEPS

    wait_for(has_trained, f"attempt {attempt} of group {group} trains")


def has_gate(cluster: Cluster, node: str) -> bool:
    for process in cluster.processes(node):
        with contextlib.suppress(psutil.NoSuchProcess):
            if "launcher.train.gate.process" in process.cmdline():
                return True
    return False


def measure_step(run: RunDir) -> float:
    """Return the mean step time."""
    start = time.time()
    time.sleep(STEP_WINDOW_SECONDS)
    times = [t for t in commit_times(run, 0) if t > start]
    return (times[-1] - times[0]) / (len(times) - 1)


def measure_recovery(run: RunDir, victim: int, inject: Callable[[], object]) -> tuple[float, float]:
    """Return the other group's longest time between two steps, and the time until the victim commits again."""
    next_attempt = read_events(run, victim, "start")[-1]["attempt"] + 1
    last_commit = commit_times(run, 1 - victim)[-1]
    start = time.time()
    inject()
    wait_for_steps(run, victim, next_attempt)
    times = [t for t in commit_times(run, 1 - victim) if t >= last_commit]
    pause = max(later - earlier for earlier, later in pairwise(times))
    return pause, commit_times(run, victim, next_attempt)[0] - start


def measure(*, with_gate: bool) -> Times:
    with production_cluster() as cluster:
        if not with_gate:
            cluster.put("site/sitecustomize.py", BASELINE.read_text())
        cluster.run(f"PYTHONPATH=~/site {SUBMIT}", timeout=300)
        run = cluster.outputs.run_for_array(1)
        for group in (0, 1):
            wait_for_steps(run, group, attempt=1)
        nodes = [cluster.job(f"1_{group}", "%N") for group in (0, 1)]
        if has_gate(cluster, nodes[0]) != with_gate:
            raise SystemExit(f"{BASELINE} no longer decides whether a rank starts a gate: update it")

        def kill_rank() -> None:
            cluster.run(f"kill -KILL {read_events(run, 1, 'start')[-1]['pid']}", on=nodes[1])

        step = measure_step(run)
        kills = [measure_recovery(run, 1, kill_rank) for _ in range(KILLS)]
        # The first group's node hosts the store at which the groups meet.
        pause, absence = measure_recovery(run, 0, lambda: cluster.power_off(nodes[0]))
    return {
        "Step": [step],
        "Rank killed: longest pause of the other group": [pause for pause, _ in kills],
        "Rank killed: until its group commits": [absence for _, absence in kills],
        "Power loss: longest pause of the other group": [pause],
        "Power loss: until its group commits": [absence],
    }


def format_ratios(results: Mapping[str, Times]) -> str:
    rows = [["Measure", "Runs", "Without the gate", "With the gate", "Ratio"]]
    for name, seconds in results["with_gate"].items():
        ours = median(seconds)
        baseline = median(results["without_gate"][name])
        rows.append([name, str(len(seconds)), f"{baseline:.3g} s", f"{ours:.3g} s", f"{ours / baseline:.2f}"])
    return format_table(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    prepare_host()
    results = {"without_gate": measure(with_gate=False), "with_gate": measure(with_gate=True)}
    table = format_ratios(results)
    print(table)
    keep("gate_cost", options.keep, results, {"table": table})


if __name__ == "__main__":
    main()
