"""Prepare a fake Slurm's responses about a submitted run."""

from __future__ import annotations

from launcher.tracking.state.requeues import FAILED_STATES
from tests.support.fake_commands import FakeRun

QUEUED_ARRAYS_QUERY = ("squeue", "--all", "--noheader", "--format=%F|%o")
FAILED_TASKS_QUERY = ("squeue", "--all", "--noheader", f"--states={','.join(FAILED_STATES)}")


def set_task_states(fake_run: FakeRun, *states: str) -> None:
    """Make squeue report these states for the tasks of array job 50."""
    lines = (f"{50 + n}|50|{n}|{state}|worker-{n}|N/A|(null)|main|None\n" for n, state in enumerate(states))
    fake_run.on("squeue", out="".join(lines))
    fake_run.on(*FAILED_TASKS_QUERY)
    fake_run.on(*QUEUED_ARRAYS_QUERY, out="50\n")


def calls_of(fake_run: FakeRun, program: str) -> list[tuple[str, ...]]:
    return [call for call in fake_run.calls if call[0] == program]
