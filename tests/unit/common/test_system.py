"""Tests of the process helpers, which identify a process by boot ID and start time as well as by PID."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from launcher.common import system
from launcher.common.errors import QueryError
from launcher.common.system import wait_until


def test_process_identity_survives_clock_change(monkeypatch: pytest.MonkeyPatch) -> None:
    identity = system.process_identity(os.getpid())
    # Setting the clock shifts the boot time, and with it the start times that psutil reports.
    monkeypatch.setattr("psutil._pslinux.boot_time", lambda: 1000.0)
    monkeypatch.setattr("time.time", lambda: 2000.0)
    assert system.is_same_process(os.getpid(), identity)


def test_is_same_process_rejects_reused_pid() -> None:
    boot, ticks = system.process_identity(os.getpid()).split("/")
    assert not system.is_same_process(os.getpid(), f"{boot}/{int(ticks) - 1}")
    assert not system.is_same_process(os.getpid(), f"another-boot/{ticks}")


def test_is_same_process_is_false_for_zombie_or_exited_process() -> None:
    child = subprocess.Popen(["sleep", "60"])
    identity = system.process_identity(child.pid)
    assert system.is_same_process(child.pid, identity)

    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # The child is now a zombie.
    assert not system.is_same_process(child.pid, identity)

    child.wait()
    assert not system.is_same_process(child.pid, identity)
    assert not system.is_same_process(child.pid, system.process_identity(child.pid))


def test_task_pids_finds_processes_by_array_task_environment() -> None:
    task_env = {"SLURM_ARRAY_JOB_ID": "4000001", "SLURM_ARRAY_TASK_ID": "1"}
    with subprocess.Popen(["sleep", "60"], env={**os.environ, **task_env}) as child:
        # The environment of a new process appears in /proc shortly after it starts.
        assert wait_until(lambda: system.task_pids("4000001_1") == [child.pid], 10.0)
        assert system.task_pids("4000001_11") == []
        child.kill()


def test_process_identity_reports_that_it_could_not_inspect_process_if_access_is_denied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def deny_access(path: Path) -> bytes:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(Path, "read_bytes", deny_access)
    with pytest.raises(QueryError, match="could not inspect process"):
        system.process_identity(1)


def test_stop_on_signals_keeps_sighup_ignored_under_nohup() -> None:
    previous_handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with system.stop_on_signals():
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, previous_handler)
