"""Submit a training function with submitit, and let `launcher run` restart it after a crash.

    python examples/with_submitit.py --crash-at 25

This works for jobs with one task. submitit puts `srun` in front of the command, so with several tasks each one would be
restarted on its own.
"""

from __future__ import annotations

import argparse
import contextlib
import shlex
import subprocess
import sys
import time
from pathlib import Path

import submitit

STEPS, SAVE_INTERVAL = 50, 10
#: How long to wait for the result, including the time in the queue.
WAIT_SECONDS = 24 * 3600


def train(folder: Path, crash_at: int) -> dict[str, int]:
    """Train a small model from its latest checkpoint. The first attempt crashes at step ``crash_at``."""
    import torch  # Only the compute node needs it.

    checkpoint = folder / f"checkpoint-{submitit.JobEnvironment().job_id}.pt"
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    start = 0
    if checkpoint.exists():
        state = torch.load(checkpoint)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        start = state["step"]

    crash_marker = checkpoint.with_suffix(".crashed")
    for step in range(start + 1, STEPS + 1):
        if step == crash_at and not crash_marker.exists():
            crash_marker.touch()
            raise RuntimeError("simulated crash")
        optimizer.zero_grad()
        model(torch.randn(16, 8)).square().mean().backward()
        optimizer.step()
        if step % SAVE_INTERVAL == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, checkpoint)
    return {"resumed_from": start, "steps": STEPS}


def wait_for_final_attempt(job_id: str) -> None:
    """Wait until the job has left the queue.

    submitit stores an exception as the job's result, so `job.result()` alone would raise the first attempt's error.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(subprocess.SubprocessError):  # slurmctld may be unreachable for a while.
            queue = subprocess.check_output(["squeue", "--me", "--noheader", "--format=%i"], text=True, timeout=60)
            if job_id not in queue.split():
                return
        time.sleep(10)
    raise TimeoutError(f"job {job_id} did not leave the queue within {WAIT_SECONDS} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--crash-at", type=int, default=0, help="step at which the first attempt crashes")
    parser.add_argument("--launcher", default="launcher", help="path of the launcher on the compute nodes")
    options = parser.parse_args()

    folder = Path("outputs/submitit").absolute()
    python = shlex.join([options.launcher, "run", sys.executable])
    executor = submitit.AutoExecutor(folder=folder, cluster="slurm", slurm_python=python)
    executor.update_parameters(timeout_min=60, slurm_additional_parameters={"requeue": True})
    job = executor.submit(train, folder, options.crash_at)
    print(f"submitted job {job.job_id}; follow it with `launcher monitor tft-{job.job_id}`", flush=True)
    wait_for_final_attempt(job.job_id)
    print(job.result())


if __name__ == "__main__":
    main()
