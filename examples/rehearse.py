"""Check on this machine's CPUs that your code survives a failure. The arguments are flags for torchtitan.

Two replica groups of two ranks train until a killed group has healed. One undisturbed group then repeats those steps,
and must reach the same weights. See docs/guides/extending.md for details.
"""

import contextlib
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import NoReturn

from launcher import KitError, Run, submit

#: The first run is cancelled long before this step. Both runs plan their learning rates for it.
PLANNED_STEPS = 100_000
TIMEOUT_SECONDS = 900
#: How long a run that has crashed gets to fail by itself before it is cancelled.
GIVE_UP_SECONDS = 60


def start(*, replicas: int, restarts: int, steps: int, log_freq: int) -> Run:
    flags = "--training.steps", steps, "--lr_scheduler.total_steps", PLANNED_STEPS, "--metrics.log_freq", log_freq
    run = submit(
        "configs/debug-cpu.toml",
        cluster="local",
        device="cpu",
        replicas=replicas,
        ranks_per_node=2,
        restarts=restarts,
        requeues=0,
        flags=[*sys.argv[1:], *flags],
    )
    print(f"training in {run.path}", flush=True)
    return run


def describe_crash(run: Run) -> str:
    """Return the traceback and reason of a group's latest crash, or "" if no group has crashed."""
    for file in sorted(run.path.glob("tft-*.events.jsonl")):
        *complete_lines, _ = file.read_text().split("\n")
        for event in map(json.loads, reversed(complete_lines)):
            if event["kind"] == "exit" and event["code"] and event.get("output"):
                log = Path(event["output"]).read_text(errors="replace")
                _, heading, frames = log.partition("Traceback (most recent call last):")
                return f"{heading}{frames}{event['reason']}\nfull log: {event['output']}"
    return ""


def fail(run: Run, problem: str) -> NoReturn:
    if crash := describe_crash(run):
        print(crash, file=sys.stderr)
    print(f"FAILED: {problem}; run `launcher status {run.name}`", file=sys.stderr, flush=True)
    if crash:
        with contextlib.suppress(TimeoutError):
            run.wait(GIVE_UP_SECONDS)
    sys.exit(1)


def print_warnings(run: Run) -> None:
    """Print the plan's warnings, which report faults that the weights do not show."""
    for note in run.status()["plan_notes"]:
        if "warning: " in note:
            print(note, file=sys.stderr, flush=True)


def kill_a_group(run: Run) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (status := run.status())["step"] < 3:
        if describe_crash(run):
            fail(run, "a replica group crashed")
        if status["verdict"] == "failed" or time.monotonic() > deadline:
            fail(run, f"the run does not train: {status['verdict_reason']}")
        time.sleep(1)
    drill = [sys.executable, "-m", "launcher", "drill", "kill-rank", str(run.path), "--yes", "--patience=3"]
    if subprocess.run(drill, check=False, timeout=TIMEOUT_SECONDS).returncode:
        fail(run, "the killed group did not recover")


def main() -> None:
    disturbed = start(replicas=2, restarts=1, steps=PLANNED_STEPS, log_freq=1)  # Callbacks run after every step.
    try:
        print_warnings(disturbed)
        kill_a_group(disturbed)
    finally:
        disturbed.cancel()
    disturbed.wait(TIMEOUT_SECONDS)
    status = disturbed.status()
    step, actual = status["fingerprint_step"], status["fingerprint"]

    # Callbacks run only after step 1.
    undisturbed = start(replicas=1, restarts=0, steps=step, log_freq=PLANNED_STEPS)
    try:
        if not undisturbed.wait(TIMEOUT_SECONDS):
            fail(undisturbed, "the undisturbed run stopped")
    finally:
        undisturbed.cancel()
    expected = undisturbed.status()["fingerprint"]
    if actual != expected:
        sys.exit(f"FAILED: the fingerprint after step {step} is {actual} with the failure, but {expected} without it")
    print(f"PASSED: both runs have the fingerprint {actual} after step {step}")


if __name__ == "__main__":
    try:
        main()
    except (KitError, TimeoutError) as error:
        sys.exit(f"error: {error}")
