"""Measure `launcher status` on a long run, with and without the guardian's replay cache.

    python benchmarks/status_speed.py [--steps N] [--keep MACHINE]

The run is synthetic: 8 replica groups that commit one step per second and log metrics at every 100th step. The cache is
three minutes behind the logs, as it is just before the guardian's next update. Both outputs must be identical.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.support.arena import REPOSITORY
from benchmarks.support.results import keep
from launcher.common.events import Event, append_events
from launcher.monitor.watcher import CACHE_INTERVAL_SECONDS, SETTLE_SECONDS, update_replay_cache
from launcher.run.directory import Outputs, RunDir
from launcher.run.manifest import Manifest

GROUPS = 8
METRICS_INTERVAL = 100
#: The goal for `launcher status` with a cache.
LIMIT_SECONDS = 3.0


def append_steps(run: RunDir, start: float, steps: range) -> None:
    """Append the events of ``steps`` to the log of each group."""
    for replica in range(GROUPS):
        source = f'"replica":{replica},"attempt":1,"host":"node-{replica}"'
        with run.events(replica).open("a") as log:
            for step in steps:
                t = start + step + 1
                log.write(f'{{"t":{t},"kind":"commit",{source},"step":{step},"committed":true}}\n')
                if step % METRICS_INTERVAL == 0:
                    log.write(f'{{"t":{t},"kind":"metrics",{source},"step":{step + 1},"loss":2.5}}\n')


def time_status(run: RunDir) -> tuple[float, object]:
    """Return the wall time and the output of `launcher status --json`."""
    started = time.monotonic()
    argv = [sys.executable, "-m", "launcher", "status", str(run.path), "--json"]
    output = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, check=False, timeout=3600).stdout
    return time.monotonic() - started, json.loads(output)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=1_000_000, help="length of the run")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        run = Outputs(Path(folder)).run_for_array(1)
        run.create(
            Manifest(run=run.name, array_job_id=1, group_size=GROUPS, ranks_per_group=1, config="", lighthouse="none")
        )
        run.local_lock.touch()  # A local run does not require Slurm.
        start = float(round(time.time() - options.steps - SETTLE_SECONDS))
        for replica in range(GROUPS):
            append_events(run.events(replica), Event(t=start, kind="launch", replica=replica, fields={"attempt": 1}))
        cached_steps = options.steps - round(CACHE_INTERVAL_SECONDS + SETTLE_SECONDS)
        append_steps(run, start, range(cached_steps))
        update_replay_cache(run)
        append_steps(run, start, range(cached_steps, options.steps))

        cached, cached_output = time_status(run)
        run.replay_cache.unlink()
        full, full_output = time_status(run)
    if cached_output != full_output:
        sys.exit(f"the cache changed the output:\n{cached_output}\n{full_output}")

    text = (
        "| `launcher status` | wall time | ratio |\n|---|---|---|\n"
        f"| with the replay cache | {cached:.2f} s | 1 |\n| without it | {full:.1f} s | {full / cached:.0f} |\n\n"
        f"One measurement each, on a synthetic run of {GROUPS} replica groups and {options.steps:,} steps with metrics "
        f"at every {METRICS_INTERVAL}th step, without Slurm. Both outputs were identical. Real runs log more events, "
        f"which lengthens the full replay. The goal with the cache is {LIMIT_SECONDS:g} s.\n"
    )
    print(text, end="")
    keep("status_speed", options.keep, {"steps": options.steps, "cached_s": cached, "full_s": full}, text)


if __name__ == "__main__":
    main()
