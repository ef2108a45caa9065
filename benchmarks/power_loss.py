"""Compare the recovery times of all systems after a node dies silently, with Slurm's default timers.

    python benchmarks/power_loss.py [--runs 3] [--systems …] [--keep MACHINE]

Requires root and an idle machine for about 20 minutes.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.support.arena import keep
from benchmarks.support.command_systems import COMMAND_SYSTEMS, install_ft_launcher
from benchmarks.support.torchft_systems import TORCHFT_SYSTEMS
from benchmarks.support.trials import CLUSTER_DESCRIPTION, POWER_LOSS, System, Trial, format_cell, run_trials

#: Slow steps leave the CPU free while several runs wait for Slurm.
STEP_SECONDS = 1.0
#: The system that the README quotes, and how long its recovery has the CPU to itself.
HEADLINE, EXCLUSIVE_SECONDS = "launcher", 120.0
SYSTEMS: dict[str, Callable[..., System]] = {
    **{name: partial(start, step_seconds=STEP_SECONDS) for name, start in TORCHFT_SYSTEMS.items()},
    **{name: partial(start, hang_timeout=False) for name, start in COMMAND_SYSTEMS.items()},
}
METHOD = f"""\
One of two nodes loses its network and all of its processes, without notifying Slurm or its TCP peers. The first
systems run two replica groups as in [Recovery](#recovery), but with {STEP_SECONDS:.0f} s steps. The others run one
torchrun job as in [Comeback](#comeback), so all of their nodes stop. Each run has a new cluster. Except in the first
row, the runs overlapped, so their restarts competed for the CPU.
{CLUSTER_DESCRIPTION}"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=3, help=f"runs of the system {HEADLINE!r}; the others run once")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()
    version = install_ft_launcher()

    names = [name for name in options.systems for _ in range(options.runs if name == HEADLINE else 1)]
    results = run_trials(
        [Trial(name, SYSTEMS[name], [POWER_LOSS]) for name in names if name != HEADLINE],
        [Trial(name, SYSTEMS[name], [POWER_LOSS], EXCLUSIVE_SECONDS) for name in names if name == HEADLINE],
    )

    rows = ["| | longest pause of the surviving group | time until both nodes train |", "| --- | --- | --- |"]
    for name in options.systems:
        own = [result for result in results if result["system"] == name]
        pause = format_cell([result["survivor_pause"] for result in own if "survivor_pause" in result])
        rows.append(f"| {name} | {pause} | {format_cell([result['seconds'] for result in own])} |")
    text = "\n".join([*rows, "", METHOD])
    print(text)
    keep("power_loss", options.keep, {"nvidia": version, "results": results}, text)


if __name__ == "__main__":
    main()
