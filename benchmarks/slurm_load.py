"""Count the Slurm controller queries of failure-free runs, each with a guardian and two open monitors.

    python benchmarks/slurm_load.py [--keep MACHINE]

Fake squeue and sinfo commands on the PATH count their calls, so Slurm is not required.
"""

from __future__ import annotations

import argparse
import itertools
import os
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.arena import keep
from launcher.common import launcher_log
from launcher.monitor.watcher import FAST_POLL_WINDOW_SECONDS, Watcher
from launcher.run import Manifest, Outputs
from launcher.slurm import Slurm

#: A guardian and two monitors.
PROGRAMS = 3
#: A minute, after that in which the start of the runs is news.
SETTLE, MEASURED = FAST_POLL_WINDOW_SECONDS + 10, 60.0
EXPLANATION = f"""\
Slurm queries in one failure-free minute, totaled over all of a user's runs. Each run has a guardian and two open
monitors, simulated by {PROGRAMS} watchers in one process. Fake `squeue` and `sinfo` commands count the calls."""


def calls(runs: int) -> Counter[str]:
    """Calls of each command in a quiet minute."""
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder)
        numbers = range(100, 100 + runs)
        tasks = "".join(f"{n}|{n}|0|RUNNING|w{n}|N/A|(null)|main|None\n" for n in numbers)
        for name, answer in {"squeue": tasks, "sinfo": "main*|w100|mix|gpu:8\n"}.items():
            (place / f"{name}.txt").write_text(answer)
            (place / name).write_text(f"#!/bin/sh\necho {name} >>{place}/calls\ncat {place}/{name}.txt\n")
            (place / name).chmod(0o755)

        slurm = Slurm(env={**os.environ, "PATH": f"{place}:{os.environ['PATH']}"})
        notes, watchers = [], []
        for number in numbers:
            run = Outputs(place).run_for_array(number)
            run.create(
                Manifest(run=run.name, array_job_id=number, group_size=1, ranks_per_group=1, config="", python="x")
            )
            notes.append(partial(launcher_log.record_event, run.events(0), replica=0, attempt=1, host=f"w{number}"))
            notes[-1]("launch")
            watchers += [Watcher.for_run(run, slurm) for _ in range(PROGRAMS)]

        log = place / "calls"
        ends_at = time.monotonic() + SETTLE + MEASURED
        for step in itertools.count():
            if time.monotonic() > ends_at:
                return Counter(log.read_text().split())
            if time.monotonic() < ends_at - MEASURED:
                log.write_text("")
            for note in notes:
                note("commit", step=step, committed=True)
            for watcher in watchers:
                watcher.poll()
            time.sleep(1.0)
    raise AssertionError


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keep", default="", metavar="MACHINE", help="write the results, measured on this machine")
    machine = parser.parse_args().keep

    found = {runs: calls(runs) for runs in (1, 20)}
    rows = [f"| {runs} | {count['squeue']} | {count['sinfo']} |" for runs, count in found.items()]
    text = "\n".join(["| runs | `squeue` | `sinfo` |", "|---|---|---|", *rows, "", EXPLANATION])
    print(text)
    keep("slurm_load", machine, {"calls": found}, text)
