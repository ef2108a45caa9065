"""Compare the recovery times of replica groups under the launcher and under torchtitan's own trainer with torchft.

    python benchmarks/recovery.py [--runs 5] [--systems …] [--keep MACHINE]

Requires root and an idle machine for about 45 minutes.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.support.results import keep
from benchmarks.support.torchft_systems import (
    LIGHTHOUSE_OUTAGE,
    RANK_HUNG,
    RANK_KILLED,
    RANKS,
    SYSTEMS_DESCRIPTION,
    TORCHFT_SYSTEMS,
    TUNED_BASELINE,
    Workload,
)
from benchmarks.support.trials import NODE_DOWN, POWER_LOSS, Trial, format_table, run_trials

WORKLOAD = Workload(step_seconds=0.2)
#: The failures that share a cluster. Nodes are marked down last, because the launcher excludes them afterwards.
FAILURES = [RANK_KILLED, RANK_HUNG, LIGHTHOUSE_OUTAGE, NODE_DOWN]
#: The time allowed for a recovery from these failures. With its default timeouts, torchtitan needs over five minutes.
TIMEOUT_SECONDS, DEFAULTS_TIMEOUT_SECONDS = 180.0, 900.0
#: A baseline waits minutes for Slurm after a power loss, so its runs are fewer, and overlap once the pause is over.
MAX_OVERLAPPING_RUNS, PAUSE_SECONDS = 3, 10.0
METHOD = f"""\
Two replica groups with {RANKS} ranks each train a tiny model, with steps padded to {WORKLOAD.step_seconds} s.
Cells show the median, the range and the number of failures. The **pause** is the longest interval between commits of
the surviving group, from the failure until the lost group rejoins. The other times start just before the command that
injects the failure. The launcher keeps the batch size, so its pause includes a repeated step with twice the work. The
baseline halves the batch instead.

A node that loses power loses its network and all of its processes, without notifying Slurm or its TCP peers. If that
happens during a step, the baseline waits for its 10 s all-reduce timeout, and otherwise for the heartbeat timeout. Its
runs of that failure overlap while they wait for Slurm, and all other runs have the machine to themselves.
After any other failure, a group that is not back within {TIMEOUT_SECONDS / 60:.0f} minutes counts as not recovered."""


def plan_trials(system: str, runs: int) -> list[list[Trial]]:
    """Return the phases of one system's trials. The trials within a phase overlap."""
    start = partial(TORCHFT_SYSTEMS[system], workload=WORKLOAD)
    timeout = DEFAULTS_TIMEOUT_SECONDS if "defaults" in system else TIMEOUT_SECONDS
    series = Trial(system, start, [failure for failure in FAILURES for _ in range(runs)], timeout_seconds=timeout)
    power_losses = [Trial(system, start, [POWER_LOSS], PAUSE_SECONDS) for _ in range(runs)]
    if system.startswith("launcher"):
        return [[series], *([trial] for trial in power_losses)]
    return [[series], power_losses[:MAX_OVERLAPPING_RUNS]]


def format_results(results: Sequence[dict[str, Any]], systems: Sequence[str]) -> str:
    losses = [result for result in results if result["failure"] != LIGHTHOUSE_OUTAGE.name]
    restarted = {f"{one['system']} ({one['failure']})": None for one in results if one.get("survivor_restarted")}
    restart_cases = "; ".join(restarted) or "none"
    return "\n\n".join(
        [
            "Longest pause of the surviving group:",
            format_table(results, systems, "survivor_pause"),
            f"The survivor also exited and restarted in at least one run of these cases:\n{restart_cases}.",
            "Time until the lost group commits again:",
            format_table(losses, systems),
            "Time until the surviving group has a new quorum:",
            format_table([loss for loss in losses if loss.get("new_quorum")], systems, "new_quorum"),
            METHOD,
            SYSTEMS_DESCRIPTION,
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=5, help="failures of each kind per system")
    parser.add_argument("--systems", nargs="+", choices=TORCHFT_SYSTEMS, default=["launcher", TUNED_BASELINE])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    systems = options.systems
    results = run_trials(*(phase for system in systems for phase in plan_trials(system, options.runs)))
    text = format_results(results, systems)
    print(text)
    keep("recovery", options.keep, {"results": results}, text)


if __name__ == "__main__":
    main()
