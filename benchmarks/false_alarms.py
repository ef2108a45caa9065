"""Count false alarms while training on overloaded CPUs.

    python -m benchmarks.false_alarms [--minutes 60] [--groups 4] [--burners-per-core 2] [--changing] [--keep MACHINE]

Replica groups train in a sandbox with the default timeouts while other processes oversubscribe every core. No
failure is injected, so each of these is a false alarm: a group left out of a quorum, a drop-out, a failed commit, a
guardian order or requeue, a restart, or a reported slowdown. Requires root.

With ``--changing``, the number of load processes varies between zero and the maximum about once a minute, and the ranks
simulate GPU computation (`like_a_gpu.py`).
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import time

from benchmarks.support.arena import Arena, Training
from benchmarks.support.results import keep
from launcher.monitor.diagnosis.slowdown_messages import describe_slowdown

#: Ranks per group, each of which computes one sample per step.
RANKS = 2
#: The mean interval between changes of the load.
LOAD_CHANGE_SECONDS = 60.0
#: Also ends if the benchmark is killed.
BUSY_LOOP = f"import os\nwhile os.getppid() == {os.getpid()}: pass"


def train_under_load(training: Training, seconds: float, burners: int, seed: int | None) -> dict[str, float]:
    """Train for ``seconds`` alongside ``burners`` busy processes, and return the counts of alarms and other metrics.

    With a ``seed``, the number of busy processes varies randomly between zero and ``burners``.
    """
    before = training.state.step

    rng = random.Random(seed)  # noqa: S311
    busy: list[subprocess.Popen[bytes]] = []
    started = next_change = time.time()
    max_load = 0.0
    longest_pause = 0.0
    slow = set[float]()
    try:
        while time.time() - started < seconds:
            if time.time() >= next_change:
                set_load(busy, burners if seed is None else rng.randint(0, burners))
                next_change += seconds if seed is None else rng.expovariate(1 / LOAD_CHANGE_SECONDS)
            time.sleep(1.0)
            max_load = max(max_load, os.getloadavg()[0])

            state = training.state
            for change in state.slowdown_detector.reportable_slowdowns(state.last_event):
                if change.since not in slow:
                    print(
                        time.strftime("%H:%M:%S"),
                        describe_slowdown(change, state.last_event, state.manifest.cli_argument),
                        flush=True,
                    )
                slow.add(change.since)
            pauses = [pause for group in state.groups.values() for pause in group.latest_attempt.commit_intervals]
            longest_pause = max([longest_pause, *(pause.end - pause.start for pause in pauses)])
    finally:
        set_load(busy, 0)

    state = training.state
    actions = training.dir.guardian_events
    return {
        "minutes": round(seconds / 60, 1),
        "busy processes per core": burners / (os.cpu_count() or 1),
        "highest load average": round(max_load, 1),
        "steps": state.step - before,
        "groups lost": len(state.incidents),
        "drop-outs": sum(g.drop_outs for g in state.groups.values()),
        "failed commits": sum(g.failed_commits for g in state.groups.values()),
        "reported slowdowns": len(slow),
        "restarts": sum(g.attempt - 1 for g in state.groups.values()),
        "guardian actions, including node replacements": len(actions.read_text().splitlines())
        if actions.exists()
        else 0,
        "longest interval between commits (s)": round(longest_pause, 2),
        "weight mismatches": int(state.weights.first_mismatch is not None),
    }


def set_load(busy: list[subprocess.Popen[bytes]], count: int) -> None:
    """Start or kill busy loops until ``busy`` contains ``count`` processes."""
    while len(busy) > count:
        process = busy.pop()
        process.kill()
        process.wait()
    while len(busy) < count:
        # Linux may share the CPUs equally between sessions, so the loops of one session would count as one process.
        busy.append(subprocess.Popen([sys.executable, "-c", BUSY_LOOP], start_new_session=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--groups", type=int, default=4)
    parser.add_argument("--burners-per-core", type=int, default=2)
    parser.add_argument("--changing", action="store_true", help="vary the load over time")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    burners = options.burners_per_core * (os.cpu_count() or 1)
    flags = f"--training.steps=1000000 --training.global_batch_size={RANKS * options.groups}"
    if options.changing:
        flags += " --experimental.custom_import=benchmarks.workloads.like_a_gpu"
    settings = {"TFT_RANKS_PER_NODE": str(RANKS), "TFT_EXTRA_ARGS": flags}
    with Arena(nodes=options.groups + 1) as arena, arena.lighthouse(), arena.run(options.groups, settings) as training:
        training.wait_for_steps(options.groups)
        result = train_under_load(training, 60 * options.minutes, burners, 1 if options.changing else None)

    rows = ["| metric | value |", "|---|---|", *(f"| {k} | {v:g} |" for k, v in result.items())]
    table = "\n".join(rows)
    print(table)
    keep("false_alarms", options.keep, result, {"table": table})

    alarms = (
        "groups lost",
        "drop-outs",
        "reported slowdowns",
        "failed commits",
        "restarts",
        "guardian actions, including node replacements",
    )
    sys.exit(1 if any(result[name] for name in alarms) else 0)


if __name__ == "__main__":
    main()
