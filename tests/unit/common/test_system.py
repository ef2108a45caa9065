"""A process is recognised by what does not change, and not by its pid alone."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from launcher.common import system
from launcher.common.errors import BlindError
from launcher.common.system import wait_until


def test_a_process_is_recognised_after_the_clock_has_jumped(monkeypatch: pytest.MonkeyPatch) -> None:
    known = system.process_identity(os.getpid())
    # When the clock is set, the boot has been at another time: psutil's start times move with it.
    monkeypatch.setattr("psutil._pslinux.boot_time", lambda: 1000.0)
    monkeypatch.setattr("time.time", lambda: 2000.0)
    assert system.is_same_process(os.getpid(), known)


def test_another_process_with_the_same_pid_is_not_recognised() -> None:
    boot, ticks = system.process_identity(os.getpid()).split("/")
    assert not system.is_same_process(os.getpid(), f"{boot}/{int(ticks) - 1}")
    assert not system.is_same_process(os.getpid(), f"another-boot/{ticks}")


def test_what_has_ended_does_not_run() -> None:
    child = subprocess.Popen(["sleep", "60"])
    known = system.process_identity(child.pid)
    assert system.is_same_process(child.pid, known)

    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # a zombie from here on
    assert not system.is_same_process(child.pid, known)

    child.wait()
    assert not system.is_same_process(child.pid, known)
    assert not system.is_same_process(child.pid, system.process_identity(child.pid))


def test_processes_of_an_array_task_are_found_by_their_environment() -> None:
    marks = {"SLURM_ARRAY_JOB_ID": "4000001", "SLURM_ARRAY_TASK_ID": "1"}
    with subprocess.Popen(["sleep", "60"], env={**os.environ, **marks}) as child:
        # Linux shows the environment of a new program a moment after its start.
        assert wait_until(lambda: system.task_pids("4000001_1") == [child.pid], 10.0)
        assert system.task_pids("4000001_11") == []
        child.kill()


def test_a_process_that_may_not_be_looked_at_is_not_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path) -> bytes:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(Path, "read_bytes", refuse)
    with pytest.raises(BlindError, match="could not inspect process"):
        system.process_identity(1)


def test_a_closed_terminal_does_not_end_what_nohup_has_started() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with system.stop_on_signals():
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)
