"""Measure the size of the logs of a month's run of 64 groups, and the CPU time of the commands on that run.

The run is synthetic, and so are Slurm's responses. It has the state of a month, but not the volume: until its last
hour, it contains the daily restarts, a sample of the commits, and enough losses to fill the report's curves.
"""

from __future__ import annotations

import argparse
import contextlib
import http.server
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from benchmarks.guardian_scale import LighthouseStatus
from benchmarks.support import results
from benchmarks.support.arena import REPOSITORY
from benchmarks.support.synthetic_run import (
    DAY_STEPS,
    RANKS,
    RELEASE_1_15,
    STEP_SECONDS,
    TODAY,
    Intervals,
    SyntheticRun,
)
from launcher.run.directory import Outputs, RunDir
from launcher.run.manifest import Manifest
from launcher.tracking.watcher import update_replay_cache

JOB = 1000
GROUPS = 64
DAYS = 30
HOUR_STEPS = round(3600 / STEP_SECONDS)
#: The size of the logs assumes a new quorum after this many hours.
QUORUM_HOURS = 4
#: Without a guardian, the cache lacks up to about seven minutes.
UNCACHED_STEPS = round(420 / STEP_SECONDS)
READING_COMMANDS = ("status", "list", "monitor --once", "logs", "report")
#: These run last, because `scale` and `cancel` change the run.
ACTING_COMMANDS = ("stacks", "drill kill-rank", f"scale --replicas {GROUPS - 1}", "cancel --now")
SQUEUE = """#!/bin/sh
case "$*" in
*--states=all*) cat "$0.tasks" ;;
*--states=*FAILED*) ;;
*"--format=%F|%o") echo "{job}|" ;;
esac
"""
#: The last task exits at any scancel, and all do if the array is cancelled.
SCANCEL = """#!/bin/sh
tasks=$(dirname "$0")/squeue.tasks
case "$*" in
*{job}_*) sed -i '$d' "$tasks" ;;
*) : > "$tasks" ;;
esac
"""


def create_run(outputs: Path, lighthouse: str) -> RunDir:
    run = Outputs(outputs).run_for_array(JOB)
    manifest = Manifest(
        run=run.name,
        array_job_id=JOB,
        group_size=GROUPS,
        ranks_per_group=RANKS,
        config="c.toml",
        lighthouse=lighthouse,
        steps=2 * DAYS * DAY_STEPS,
        created=time.time(),
    )
    run.create(manifest)
    return run


def write_month(run: RunDir) -> None:
    """Write the logs, and cache them as a launcher would."""
    steps = DAYS * DAY_STEPS
    log = SyntheticRun(run, GROUPS, steps)
    for first in range(0, steps, DAY_STEPS):
        end = min(first + DAY_STEPS, steps - HOUR_STEPS)
        log.restart(first)
        log.commit(first + 1)
        log.flush()
        for step in range(first + 100, end, 100):
            log.commit(step)
            log.record_metrics(step)
        log.flush(groups=1)
        log.commit(end)
    log.train(range(steps - HOUR_STEPS + 1, steps - UNCACHED_STEPS))
    log.flush()
    update_replay_cache(run)
    log.train(range(steps - UNCACHED_STEPS, steps + 1))
    log.flush()
    for group in range(GROUPS):
        run.lease_dir(group).mkdir(parents=True)


def install_slurm(folder: Path) -> None:
    folder.mkdir()
    scripts = {"squeue": SQUEUE, "scancel": SCANCEL} | dict.fromkeys(("sinfo", "sacct", "scontrol"), "#!/bin/sh\n")
    for name, script in scripts.items():
        (folder / name).write_text(script.format(job=JOB))
        (folder / name).chmod(0o755)
    tasks = (f"{JOB + 1 + n}|{JOB}|{n}|RUNNING|worker-{n}|N/A|(null)|main|None\n" for n in range(GROUPS))
    (folder / "squeue.tasks").write_text("".join(tasks))


def copy_updated_kit(folder: Path) -> None:
    """Copy the kit, and add a field to the state of a run."""
    shutil.copytree(REPOSITORY / "launcher", folder / "launcher")
    module = folder / "launcher" / "tracking" / "state" / "run_state.py"
    anchor = "    # Membership:\n"
    module.write_text(module.read_text().replace(anchor, f"    added_field: int = 0\n{anchor}"))
    subprocess.run([sys.executable, "-m", "compileall", "-q", str(folder)], check=True, timeout=300)


def cpu_seconds(root: Path, outputs: str, command: str, *, kit: Path = REPOSITORY, user: str | None = None) -> float:
    """Run a command, and return its CPU time. It may report a problem of the run, but must not crash."""
    home = Path(tempfile.mkdtemp(dir=root))
    home.chmod(0o777)
    env = {
        "PATH": f"{root / 'bin'}:{os.environ['PATH']}",
        "HOME": str(home),
        "PYTHONPATH": str(kit),
        "TFT_OUTPUTS": str(root / outputs),
    }
    argv = [sys.executable, "-m", "launcher", *command.split()]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    result = subprocess.run(argv, env=env, cwd=home, user=user, capture_output=True, text=True, timeout=3600)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    # No launcher responds to `stacks`.
    if result.returncode not in ((4,) if command == "stacks" else (0, 3)):
        raise SystemExit(f"`launcher {command}` exited with code {result.returncode}:\n{result.stdout}{result.stderr}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure_commands(root: Path, lighthouse: str, teammate: str) -> dict[str, dict[str, float]]:
    """Return the CPU time of each command's first call, by situation."""
    copy_updated_kit(root / "updated")
    write_month(create_run(root / "month", lighthouse))
    seconds = {}
    for command in READING_COMMANDS:
        seconds[command] = {
            "Owner": cpu_seconds(root, "month", command),
            "After an update": cpu_seconds(root, "month", command, kit=root / "updated"),
            "Teammate with another version": cpu_seconds(root, "month", command, kit=root / "updated", user=teammate),
        }
    for command in ACTING_COMMANDS:
        seconds[command] = {"Owner": cpu_seconds(root, "month", command)}
    return seconds


def measure_logs(root: Path, lighthouse: str, intervals: Intervals) -> dict[str, float]:
    """Return the calculated size of a month's logs, and the CPU time of `status` on one hour without a cache."""
    outputs = Path(tempfile.mkdtemp(dir=root))
    run = create_run(outputs, lighthouse)
    steps = QUORUM_HOURS * HOUR_STEPS
    quorum = SyntheticRun(run, GROUPS, steps, intervals)
    quorum.restart(0)
    quorum.train(range(1, steps + 1))
    month_bytes = quorum.count_bytes() * GROUPS * DAYS * 24 / QUORUM_HOURS

    run = create_run(outputs / "hour", lighthouse)
    hour = SyntheticRun(run, GROUPS, HOUR_STEPS, intervals)
    hour.restart(0)
    hour.train(range(1, HOUR_STEPS + 1))
    hour.flush()
    first, second = (cpu_seconds(root, str(outputs / "hour"), "status") for _ in range(2))
    shutil.rmtree(outputs)
    return {"month_gb": month_bytes / 1e9, "first_status": first, "second_status": second}


@contextlib.contextmanager
def serve_lighthouse_status() -> Iterator[str]:
    with http.server.HTTPServer(("127.0.0.1", 0), LighthouseStatus) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()


def format_tables(
    logs: Mapping[str, Mapping[str, float]], commands: Mapping[str, Mapping[str, float]]
) -> dict[str, str]:
    situations = list(commands["status"])
    command_rows = [["CPU seconds", *situations]]
    for command, seconds in commands.items():
        command_rows.append(
            [f"`{command}`", *(f"{seconds[name]:.1f}" if name in seconds else "" for name in situations)]
        )
    log_rows = [["Lines", "GB per month (calculated)", "First `status` on one hour (CPU s)", "Second `status`"]]
    for name, row in logs.items():
        log_rows.append([name, f"{row['month_gb']:.0f}", f"{row['first_status']:.1f}", f"{row['second_status']:.1f}"])
    return {"commands": results.format_table(command_rows), "logs": results.format_table(log_rows)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--teammate", default="nobody", help="the user who reads the run; requires root")
    parser.add_argument("--keep", metavar="MACHINE", help="publish the result, with this description of the machine")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder, serve_lighthouse_status() as lighthouse:
        root = Path(folder)
        root.chmod(0o755)
        install_slurm(root / "bin")
        logs = {
            "This version": measure_logs(root, lighthouse, TODAY),
            "Version 1.15": measure_logs(root, lighthouse, RELEASE_1_15),
        }
        commands = measure_commands(root, lighthouse, options.teammate)

    tables = format_tables(logs, commands)
    print(*tables.values(), sep="\n\n")
    if options.keep:
        results.keep("long_run", options.keep, {"logs": logs, "commands": commands}, tables)


if __name__ == "__main__":
    main()
