"""Check on this machine's CPUs that your code survives a failure. The arguments are flags for torchtitan.

Two replica groups of two ranks train until a killed group has healed. One undisturbed group then repeats those steps,
and must reach the same weights. See docs/guides/extending.md for details.
"""

import subprocess
import sys
import time

from launcher import KitError, Run, submit

#: The first run is cancelled long before this step. Both runs plan their learning rates for it.
PLANNED_STEPS = 100_000
TIMEOUT_SECONDS = 900


def start(*, replicas: int, steps: int, log_freq: int) -> Run:
    flags = "--training.steps", steps, "--lr_scheduler.total_steps", PLANNED_STEPS, "--metrics.log_freq", log_freq
    run = submit(
        "configs/debug-cpu.toml",
        cluster="local",
        device="cpu",
        replicas=replicas,
        ranks_per_node=2,
        flags=[*sys.argv[1:], *flags],
    )
    print(f"training in {run.path}", flush=True)
    return run


def kill_a_group(run: Run) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (status := run.status())["step"] < 3:
        if status["verdict"] == "failed" or time.monotonic() > deadline:
            sys.exit(f"FAILED: {run.name} does not train: {status['verdict_reason']}")
        time.sleep(1)
    drill = [sys.executable, "-m", "launcher", "drill", "kill-rank", str(run.path), "--yes", "--patience=3"]
    if subprocess.run(drill, check=False, timeout=TIMEOUT_SECONDS).returncode:
        sys.exit(f"FAILED: the killed group did not recover; run `launcher status {run.name}`")


def main() -> None:
    disturbed = start(replicas=2, steps=PLANNED_STEPS, log_freq=1)  # Callbacks run after every step.
    try:
        kill_a_group(disturbed)
    finally:
        disturbed.cancel()
    disturbed.wait(TIMEOUT_SECONDS)
    status = disturbed.status()
    step, actual = status["fingerprint_step"], status["fingerprint"]

    undisturbed = start(replicas=1, steps=step, log_freq=PLANNED_STEPS)  # Callbacks run only after step 1.
    try:
        if not undisturbed.wait(TIMEOUT_SECONDS):
            sys.exit(f"FAILED: the undisturbed run stopped; run `launcher status {undisturbed.name}`")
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
