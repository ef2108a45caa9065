"""Measure how long a failure pauses the surviving groups, for the cost model. Needs root and ten idle minutes.

python benchmarks/pause.py [--keep MACHINE]
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.goodput import Experiment, measure_events, run_experiment
from benchmarks.support.goodput_report import format_table
from benchmarks.support.results import keep
from benchmarks.support.scaled_run import HANG, KILL, NODE_DOWN, POWER_LOSS
from benchmarks.support.scaled_systems import ELASTIC, TWO_NODE_GROUPS
from benchmarks.support.trials import prepare_host

EVENTS = {ELASTIC: (HANG, KILL, NODE_DOWN, POWER_LOSS), TWO_NODE_GROUPS: (NODE_DOWN, POWER_LOSS)}
METHOD = """\
Each failure hits the [scale model](#scale-model) once, and heals run at the speed of the gradient exchange. The pause
is the time lost, less the part that results from smaller steps while the group is missing.
It omits reconnecting NCCL."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    prepare_host()
    records = []
    rows = [["", "Failure", "Time lost", "Pause"]]
    for system, events in EVENTS.items():
        record = run_experiment(Experiment(system, 1, partial(measure_events, events)))
        records.append(record)
        for event, lost in record["lost_seconds"].items():
            pause = lost - record["missing_group_seconds"][event]
            rows.append([system.name, event, f"{lost:.1f} s", f"{pause:.1f} s"])

    text = f"{format_table(rows)}\n\n{METHOD}"
    print(text)
    keep("pause", options.keep, {"runs": records}, text)


if __name__ == "__main__":
    main()
