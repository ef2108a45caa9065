"""Compare the goodput of this kit and its alternatives under failures.

    python benchmarks/goodput.py [--seeds 1 2] [--schedules kill,kills,node,outage]
        [--systems kit,kit_titan,titan,classic] [--keep MACHINE]

Each system runs the same training with the same failure schedule in the same sandbox, and is compared with a
failure-free run. Each run's results are appended to ``--runs`` and are not measured again, so an interrupted benchmark
can be resumed. ``--keep`` updates the measured cells and preserves the rest of the table. Requires root; prints its
expected duration first.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import statistics
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.arena import REPOSITORY, RESULTS, Arena, keep
from benchmarks.goodput_account import Failure, schedule
from benchmarks.goodput_report import add, page, picture
from benchmarks.goodput_systems import Contest, System, bare_start, classic, kit, kit_with_titans_trainer, titans_own
from benchmarks.titan import MODEL, RANKS

SYSTEMS: dict[str, System] = {"kit": kit, "kit_titan": kit_with_titans_trainer, "titan": titans_own, "classic": classic}
#: Seconds of a window, and in how many of them failures begin. What they cost must lie in the window, too: Slurm holds
#: a job that has lost its node for two minutes.
WINDOWS = {"none": (60, 0), "kill": (60, 45), "kills": (60, 45), "node": (300, 120), "outage": (300, 120)}
#: Seconds around each window, as measured.
AROUND = 30
#: Failures in a window, and those that a classic job must expect.
COUNTS = {"kill": 1, "kills": 4, "node": 1, "outage": 1}
OF_CLASSIC = {"kill": 1, "kills": 4, "node": 1, "outage": 0}
#: Seconds between two failures that a classic job assumes where it has none.
RARE = 3600.0
#: Micro-batches of a step for each rank. So one of three groups can be lost, and the ranks of the others have equal
#: shares.
MICRO_BATCHES = 2
#: Steps between two checkpoints of the run that measures what one costs.
PROBE_INTERVAL = 10


def settings_of(options: argparse.Namespace) -> tuple[dict[str, str], str]:
    """Environment and trainer's flags of every system."""
    flags = f"{' '.join(MODEL)} --training.steps=1000000 --training.seq_len={options.seq_len}"
    flags += f" --training.local_batch_size={options.batch}"
    flags += f" --training.global_batch_size={MICRO_BATCHES * options.batch * RANKS * options.groups}"
    return {"TFT_MIN_STEP_SECONDS": str(options.pace), "TFT_RANKS_PER_NODE": str(RANKS)}, flags


def checkpointing(interval: int) -> str:
    return f" --checkpoint.enable --checkpoint.interval={interval} --checkpoint.keep_latest_k=2"


def failures_of(name: str, seed: int, options: argparse.Namespace) -> list[Failure]:
    if name == "none":
        return []
    window, first = WINDOWS[name]
    return schedule(seed, COUNTS[name], first * window_of(name, options) / window, options.groups)


def window_of(name: str, options: argparse.Namespace) -> float:
    return float(options.window or WINDOWS[name][0])


def strike(contest: Contest, name: str, failure: Failure) -> bool:
    """One failure; whether there was anything to hit."""
    if name == "outage":
        if contest.outage is None:
            return False
        threading.Thread(target=contest.outage, daemon=True).start()
        return True
    return (contest.lose_node if name == "node" else contest.kill)(failure.victim)


def race(contest: Contest, name: str, failures: Sequence[Failure], window: float) -> dict[str, Any]:
    """One window of one training."""
    begin = time.time()
    hits = []
    for failure in failures:
        time.sleep(max(0.0, begin + failure.at - time.time()))
        hits.append(strike(contest, name, failure))
    time.sleep(max(0.0, begin + window - time.time()))

    commits = [c for c in contest.commits() if c.t <= begin + window]
    done = contest.done(begin, begin + window)
    return {
        "useful_group_steps": done,
        "hits": hits,
        "failures": [[f.at, f.victim] for f in failures],
        "commits": [[round(c.t - begin, 3), c.step, c.replica] for c in sorted(commits)],
    }


def checkpoint_cost(arena: Arena, options: argparse.Namespace) -> tuple[float, float]:
    """(seconds of a checkpoint, seconds of a step) of the classic job."""
    settings, flags = settings_of(options)
    with classic(arena, options.groups, settings, flags + checkpointing(PROBE_INTERVAL)) as contest:
        time.sleep(8 * PROBE_INTERVAL * max(options.pace, 0.2))
        times = {c.step: c.t for c in contest.commits()}

    gaps = {a: times[b] - times[a] for a, b in itertools.pairwise(sorted(times)) if b == a + 1}
    usual = statistics.median(gap for step, gap in gaps.items() if step % PROBE_INTERVAL)
    saving = [gap for step, gap in gaps.items() if step % PROBE_INTERVAL == 0]
    return max(0.001, statistics.median(saving) - usual), usual


def best_interval(cost: float, step: float, between: float) -> int:
    """Young and Daly: the square root of twice the cost of a checkpoint times the time ``between`` two failures, in
    steps."""
    return max(1, round(math.sqrt(2 * cost * between) / step))


class Ledger:
    """Runs that have been made, in a file of JSON lines."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.parent.mkdir(parents=True, exist_ok=True)
        text = path.read_text() if path.exists() else ""
        self.rows: list[dict[str, Any]] = [json.loads(line) for line in text.splitlines()]

    def find(self, **what: Any) -> dict[str, Any] | None:
        return next((r for r in self.rows if what.items() <= r.items()), None)

    def add(self, row: dict[str, Any]) -> None:
        self.rows.append(row)
        with self._path.open("a") as file:
            file.write(json.dumps(row) + "\n")


def contests(options: argparse.Namespace) -> list[tuple[int, str, str]]:
    """Seed, system and schedule of each run. Without failures, all windows of a system are alike: one is enough."""
    return [
        (seed, system, name)
        for seed in options.seeds
        for name in (*(("none",) if seed == options.seeds[0] else ()), *options.schedules)
        for system in options.systems
        if (system, name) != ("classic", "none")  # its full speed is that of this kit
    ]


def run(
    arena: Arena, system: str, name: str, seed: int, probe: dict[str, Any] | None, options: argparse.Namespace
) -> dict[str, Any]:
    """One system with one schedule of failures. A classic job has the best interval for them."""
    settings, flags = settings_of(options)
    extra: dict[str, Any] = {}
    if system == "classic" and probe:
        between = window_of(name, options) / OF_CLASSIC[name] if OF_CLASSIC[name] else RARE
        interval = best_interval(probe["checkpoint_s"], probe["step_s"], between)
        flags += checkpointing(interval)
        extra = {"interval": interval}

    with SYSTEMS[system](arena, options.groups, settings, flags) as contest:
        failures = failures_of(name, seed, options)
        row = race(contest, name, failures, window_of(name, options))
    return {**extra, "t": round(time.time()), **row}


def measure(arena: Arena, ledger: Ledger, options: argparse.Namespace) -> None:
    """Everything that the ledger does not have yet."""
    common = {"groups": options.groups, "pace": options.pace}
    probe = ledger.find(kind="probe", **common)
    if not probe and options.systems != ["titan"]:
        cost, step = checkpoint_cost(arena, options)
        settings, flags = settings_of(options)
        starts = [bare_start(arena, {**settings, "TFT_EXTRA_ARGS": flags}) for _ in range(options.starts)]
        probe = {"kind": "probe", **common, "checkpoint_s": cost, "step_s": step, "starts": starts}
        ledger.add(probe)
        print(json.dumps(probe), flush=True)

    for seed, system, name in contests(options):
        window = window_of(name, options)
        key: dict[str, Any] = {
            "kind": "run",
            "system": system,
            "schedule": name,
            "seed": seed,
            "window": window,
            **common,
        }
        if ledger.find(**key):
            continue

        try:
            row = {**key, **run(arena, system, name, seed, probe, options)}
        except (TimeoutError, StopIteration) as error:
            print(f"{system}, {name}, seed {seed}: not measured: {error}", flush=True)
            ledger.add({**key, "kind": "not measured", "why": f"{error}"})
            continue

        ledger.add(row)
        hits = f"{sum(row['hits'])} of {len(row['hits'])}"
        print(f"{system}, {name}, seed {seed}: {row['useful_group_steps']} group steps, {hits} hit", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--window", type=float, help="measurement window in seconds, for trial runs")
    parser.add_argument("--groups", type=int, default=3)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--schedules", default=",".join(COUNTS))
    parser.add_argument("--systems", default=",".join(SYSTEMS))
    parser.add_argument("--pace", type=float, default=1.0, help="minimum step time in seconds")
    parser.add_argument("--seq-len", type=int, default=128)
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--starts", type=int, default=3, help="number of startup times to measure")
    parser.add_argument("--requeue-delay", type=int, default=121, help="Slurm's requeue delay in seconds")
    parser.add_argument("--runs", type=Path, default=REPOSITORY / "outputs" / "goodput.jsonl")
    parser.add_argument("--report-only", action="store_true")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()
    options.schedules = options.schedules.split(",")
    options.systems = options.systems.split(",")

    ledger = Ledger(options.runs)
    if not options.report_only:
        minutes = 3 + sum(window_of(name, options) + AROUND for _, _, name in contests(options)) / 60
        print(f"This takes about {minutes:.0f} minutes and requires an otherwise idle machine.", flush=True)
        with Arena(nodes=options.groups + 1, requeue_delay=options.requeue_delay) as arena:
            measure(arena, ledger, options)

    rows = [r for r in ledger.rows if (r["groups"], r["pace"]) == (options.groups, options.pace)]
    data = json.loads((RESULTS / "goodput.json").read_text())
    add(data, rows)
    text = page(data)
    print(text)
    if options.keep:
        picture(data, RESULTS / "goodput.svg")
        keep("goodput", options.keep, data, text)


if __name__ == "__main__":
    main()
