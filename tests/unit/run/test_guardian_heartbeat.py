"""The guardian's heartbeat shows the launchers whether the lighthouse's host is alive and connected."""

from __future__ import annotations

import socket

from launcher.guardian.guardian import Guardian
from launcher.run.directory import RunDir
from launcher.run.guardian_heartbeat import is_guardian_running
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun


def test_guardian_on_another_host_does_not_count_for_the_given_host(run: RunDir) -> None:
    run.guardian_lock_on("login-1").touch()
    assert is_guardian_running(run, host="login-1")
    assert not is_guardian_running(run, host="login-0")


def test_marker_exists_only_while_the_guardian_cannot_reach_slurm(run: RunDir, fake_run: FakeRun) -> None:
    for reaches_slurm in (True, False, True):
        fake_run.on("squeue", code=0 if reaches_slurm else 1)
        with Guardian.acquire_for_run(run, Slurm(fake_run)) as guardian, guardian.open_watcher() as watcher:
            watcher.poll(final=True)
            guardian.run_once(watcher)
        assert run.no_slurm_marker(socket.gethostname()).exists() != reaches_slurm
