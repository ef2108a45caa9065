"""Check that DiLoCo keeps its progress through failures, time limits and lighthouse outages.

    python -m benchmarks.soak_diloco [--count 20] [--seed 1] [--keep MACHINE]

The setup is that of ``soak.py``. DiLoCo's weights depend on which groups took part, so no run without failures can
serve as a reference. Requires root.
"""

from __future__ import annotations

import argparse
from collections import Counter

from benchmarks import soak
from benchmarks.support.arena import Arena
from benchmarks.support.disturbances import NOTICE_SECONDS
from benchmarks.support.results import keep

SYNC_STEPS = 4
KINDS = (
    *soak.TIME_LIMIT_KINDS,
    "lighthouse",
    "lighthouse-during-loss",
    "login-node-loss",
    "kill-rank",
    "node-down",
    "preempt",
    "interruption-2s",
)
#: Without periodic checkpoints, only the saves of groups that leave can preserve the progress.
FLAGS = f"--fault_tolerance.sync_steps={SYNC_STEPS} --checkpoint.enable --checkpoint.interval=100000"
SOAK_SETTINGS = soak.run_settings(soak.GROUPS, soak.RANKS)
SETTINGS = {
    **SOAK_SETTINGS,
    "TFT_EXTRA_ARGS": f"{SOAK_SETTINGS['TFT_EXTRA_ARGS']} {FLAGS}",
    "TFT_METHOD": "diloco",
    "TFT_MIN_STEP_SECONDS": str(soak.FAST_STEP_SECONDS),
    "TFT_TIME_LIMIT_NOTICE": str(NOTICE_SECONDS),
    "SBATCH_TIMELIMIT": "12:00:00",
}
#: The monitor counts the interval that was interrupted as one repeated sync.
MAX_REPEATED_SYNCS = 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=2 * len(KINDS))
    parser.add_argument("--seed", type=int, default=1, help="random seed for the failure schedule")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    parser.set_defaults(kinds=KINDS, groups=soak.GROUPS, every=1.5, patience=2.0)
    options = parser.parse_args()

    logs = soak.announce_log_folder()
    arena = Arena(nodes=soak.GROUPS + soak.SPARE_NODES, network=True, patience=options.patience, logs=logs)
    with arena, arena.lighthouse():
        soak.prepare_arena(arena)
        with arena.run(soak.GROUPS, SETTINGS) as run:
            data = soak.inject_failures(arena, run, soak.schedule(options), options)
            state = run.state

    failures = data["failures"]
    rollbacks = [incident.rollback for incident in state.incidents if incident.rollback]
    problems = [f"{failure['kind']}: {problem}" for failure in failures for problem in failure["problems"]]
    problems += data["false_alarms"] + data["violations"]
    problems += [f"rollback to {rollback}" for rollback in rollbacks if rollback.repeated_steps > MAX_REPEATED_SYNCS]
    data["passed"] = len(failures) == options.count and not problems

    counts = ", ".join(f"{kind} {count}" for kind, count in Counter(failure["kind"] for failure in failures).items())
    lines = [
        f"soak: {'PASSED' if data['passed'] else 'FAILED'}",
        f"failures: {len(failures)} of {options.count} ({counts})",
        f"syncs: {state.step}",
        f"rollbacks: {len(rollbacks)}",
        f"problems: {'; '.join(problems) or 'none'}",
    ]
    print("\n".join(lines))
    keep("soak_diloco", options.keep, data, {"summary": "\n".join(["```", *lines, "```"])})
    soak.exit_with_verdict(logs, has_passed=data["passed"])


if __name__ == "__main__":
    main()
