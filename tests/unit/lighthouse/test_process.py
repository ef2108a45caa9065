"""Machines that would end a lighthouse before its run does."""

from __future__ import annotations

import getpass
import os
import resource
import socket
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.lighthouse import Address, LighthouseDir, process
from launcher.lighthouse.process import KILL_USER_PROCESSES_QUERY, check_name_ownership, early_exit_risk
from launcher.lighthouse.relay import Relay
from tests.support.fake_commands import FakeRun


@pytest.fixture(autouse=True)
def _no_limits(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, fake_run: FakeRun) -> None:
    monkeypatch.setattr(process, "LINGER_DIR", tmp_path)
    monkeypatch.setattr(process, "CGROUP_FILE", tmp_path / "cgroup")
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY, 0))
    fake_run.on(*KILL_USER_PROCESSES_QUERY, err="Failed to connect to bus", code=1)


def test_most_machines_let_it_run(fake_run: FakeRun) -> None:
    assert early_exit_risk(fake_run) == ""


def test_a_machine_may_end_it_at_logout(fake_run: FakeRun, tmp_path: Path) -> None:
    """What belongs to the session of a login ends with it, also if the user lingers."""
    fake_run.on(*KILL_USER_PROCESSES_QUERY, out="b true\n")
    session = "0::/user.slice/user-1000.slice/session-3.scope\n"
    outside = "0::/user.slice/user-1000.slice/user@1000.service/app.slice/run-r7.scope\n"

    for place in (session, outside):
        (tmp_path / "cgroup").write_text(place)
        assert "when you log out" in early_exit_risk(fake_run)

    (tmp_path / getpass.getuser()).touch()
    assert early_exit_risk(fake_run) == ""
    (tmp_path / "cgroup").write_text(session)
    assert "when you log out" in early_exit_risk(fake_run)


def test_a_machine_may_limit_its_time(fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (3600, 3600))
    assert "limited to 60 min of CPU time" in early_exit_risk(fake_run)


def test_in_a_job_it_ends_with_the_job(fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURMD_NODENAME", "w1")
    assert "runs inside a Slurm job" in early_exit_risk(fake_run)


def test_a_lighthouse_with_the_address_of_another_machine_is_explained(tmp_path: Path) -> None:
    """The profile has that of one login node, and a person may be on another one."""
    folder = LighthouseDir(tmp_path / "job")
    folder.path.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    folder.publish(Address(url=f"http://127.0.0.1:{port}", host="a", pid=7, identity="", user="me"), "")
    assert "if `lighthouse_host` is set, it must be an address of this machine" in process._unreachable_reason(
        folder, 7
    )
    assert process._unreachable_reason(folder, 8) == ""


def test_a_lighthouse_does_not_take_the_name_of_another_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each job of `slurm/lighthouse.sbatch` has the same name, unless a person gives it another one."""
    folder = LighthouseDir(tmp_path / "job")
    check_name_ownership(folder)
    url = f"http://127.0.0.1:{Relay(lambda: None, name='of alice').port}"
    of_alice = Address(url=url, host="a", pid=1, identity="", user="alice")
    folder.publish(of_alice, "of alice")
    with pytest.raises(UsageError, match="--name"):
        check_name_ownership(folder)

    folder.publish(of_alice, "killed")
    check_name_ownership(folder)  # it was lost, and somebody helps
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    with pytest.raises(UsageError, match="another user has a lighthouse"):
        check_name_ownership(folder)
