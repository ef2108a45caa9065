"""Prepare the answers of a fake Slurm about a submitted run."""

from __future__ import annotations

from launcher.monitor.state.requeues import FAILED_STATES
from tests.support.fake_commands import FakeRun

QUEUED = ("squeue", "--all", "--noheader", "--format=%F|%o")
JUST_FAILED = ("squeue", "--all", "--noheader", f"--states={','.join(FAILED_STATES)}")


def answer(fake_run: FakeRun, *states: str) -> None:
    """Have Slurm say how the tasks are."""
    lines = (f"{50 + n}|50|{n}|{state}|worker-{n}|N/A|(null)|main|None\n" for n, state in enumerate(states))
    fake_run.on("squeue", out="".join(lines))
    fake_run.on(*JUST_FAILED)
    fake_run.on(*QUEUED, out="50\n")
