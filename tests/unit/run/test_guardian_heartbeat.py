"""The guardian's heartbeat shows the launchers whether the lighthouse's host is alive and connected."""

from __future__ import annotations

import socket

from launcher.run.directory import RunDir
from launcher.run.guardian_heartbeat import is_guardian_running, write_heartbeat
from tests.support.runs import run

__all__ = ["run"]


def test_guardian_on_another_host_does_not_count_for_the_given_host(run: RunDir) -> None:
    run.guardian_lock_on("login-1").touch()
    assert is_guardian_running(run, host="login-1")
    assert not is_guardian_running(run, host="login-0")


def test_marker_exists_only_while_the_guardian_cannot_reach_slurm(run: RunDir) -> None:
    run.guardian_lock.touch()
    for reaches_slurm in (True, False, True):
        write_heartbeat(run, reaches_slurm=reaches_slurm)
        assert run.no_slurm_marker(socket.gethostname()).exists() != reaches_slurm
