"""Prepare the answers of a fake Slurm about a submitted run."""

from __future__ import annotations

import pytest

from launcher.common.launcher_log import record_event
from launcher.monitor.state.requeues import FAILED_STATES
from launcher.run import RunDir
from tests.support.fake_commands import FakeRun

QUEUED = ("squeue", "--all", "--noheader", "--format=%F|%o")
JUST_FAILED = ("squeue", "--all", "--noheader", f"--states={','.join(FAILED_STATES)}")


def answer(fake_run: FakeRun, *states: str) -> None:
    """Have Slurm say how the tasks are."""
    lines = (f"{50 + n}|50|{n}|{state}|worker-{n}|N/A|(null)|main|None\n" for n, state in enumerate(states))
    fake_run.on("squeue", out="".join(lines))
    fake_run.on(*JUST_FAILED)
    fake_run.on(*QUEUED, out="50\n")


def of_kind(fake_run: FakeRun, program: str) -> list[tuple[str, ...]]:
    return [call for call in fake_run.calls if call[0] == program]


@pytest.fixture
def failed(run: RunDir, fake_run: FakeRun) -> RunDir:
    """Its only task has failed, and its guardian is about to put that back into the queue."""
    record_event(run.events(0), "launch", replica=0, attempt=1)
    answer(fake_run, "FAILED")
    fake_run.on(*QUEUED)
    fake_run.on("squeue", "--all", "--me")
    fake_run.on(*JUST_FAILED, out="50\n")
    return run
