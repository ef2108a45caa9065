"""Compare the recovery times of replica groups under the launcher and under torchtitan's own trainer with torchft.

    python benchmarks/recovery.py [--systems …] [--keep MACHINE]

Requires root and an idle machine for about 20 minutes.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.support.arena import keep
from benchmarks.support.torchft_systems import (
    LIGHTHOUSE_OUTAGE,
    RANK_HUNG,
    RANK_KILLED,
    RANKS,
    SYSTEMS_DESCRIPTION,
    TORCHFT_SYSTEMS,
)
from benchmarks.support.trials import CLUSTER_DESCRIPTION, NODE_DOWN, Trial, format_table, run_trials

STEP_SECONDS = 0.2
DEFAULT_SYSTEMS = [name for name in TORCHFT_SYSTEMS if "--trainer" not in name]
#: Nodes are marked down last, because the launcher excludes them afterwards.
FAILURES = [*[RANK_KILLED] * 5, RANK_HUNG, LIGHTHOUSE_OUTAGE, *[NODE_DOWN] * 2]
METHOD = f"""\
Two replica groups with {RANKS} ranks each train a tiny model, with steps padded to {STEP_SECONDS} s. One system runs at
a time. Cells show the median, the range and the number of failures. Times start just before the command that injects
the failure. The launcher keeps the batch size, so its pause includes a repeated step with twice the work. The baseline
halves the batch instead.
{CLUSTER_DESCRIPTION}"""


def format_results(results: Sequence[dict[str, Any]], systems: Sequence[str]) -> str:
    losses = [result for result in results if result["failure"] != LIGHTHOUSE_OUTAGE.name]
    restarted = {f"{one['system']} ({one['failure']})": None for one in results if one.get("survivor_restarted")}
    return "\n\n".join(
        [
            "Longest pause of the surviving group:",
            format_table(results, systems, "survivor_pause"),
            f"The survivor also exited and restarted in these cases: {'; '.join(restarted) or 'none'}.",
            "Time from the failure until the surviving group has a new quorum:",
            format_table([loss for loss in losses if loss.get("new_quorum")], systems, "new_quorum"),
            "Time until the lost group commits again:",
            format_table(losses, systems),
            METHOD,
            SYSTEMS_DESCRIPTION,
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--systems", nargs="+", choices=TORCHFT_SYSTEMS, default=DEFAULT_SYSTEMS)
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    systems = options.systems
    trials = [Trial(name, partial(TORCHFT_SYSTEMS[name], step_seconds=STEP_SECONDS), FAILURES) for name in systems]
    results = run_trials(*([trial] for trial in trials))
    text = format_results(results, systems)
    print(text)
    keep("recovery", options.keep, {"results": results}, text)


if __name__ == "__main__":
    main()
