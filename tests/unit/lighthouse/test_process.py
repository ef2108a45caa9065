"""Tests of detecting why a lighthouse might exit early, be unreachable or collide with another user's."""

from __future__ import annotations

import getpass
import os
import resource
import socket
import sys
from pathlib import Path

import pytest

from launcher.common.errors import KitError, UsageError
from launcher.common.network import free_port
from launcher.lighthouse import Address, LighthouseDir, process
from launcher.lighthouse.process import KILL_USER_PROCESSES_QUERY, check_name_ownership, early_exit_risk
from launcher.lighthouse.relay import Relay
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun


@pytest.fixture(autouse=True)
def _no_limits(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, fake_run: FakeRun) -> None:
    monkeypatch.setattr(process, "LINGER_DIR", tmp_path)
    monkeypatch.setattr(process, "CGROUP_FILE", tmp_path / "cgroup")
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY, 0))
    fake_run.on(*KILL_USER_PROCESSES_QUERY, err="Failed to connect to bus", code=1)


def test_no_early_exit_warning_is_given_for_lighthouse_on_unrestricted_host(fake_run: FakeRun) -> None:
    assert early_exit_risk(fake_run) == ""


def test_early_exit_warning_is_given_if_systemd_will_kill_lighthouse_at_logout(
    fake_run: FakeRun, tmp_path: Path
) -> None:
    """Processes in a login session are killed at logout, even if lingering is enabled."""
    fake_run.on(*KILL_USER_PROCESSES_QUERY, out="b true\n")
    session = "0::/user.slice/user-1000.slice/session-3.scope\n"
    outside = "0::/user.slice/user-1000.slice/user@1000.service/app.slice/run-r7.scope\n"

    for cgroup in (session, outside):
        (tmp_path / "cgroup").write_text(cgroup)
        assert "when you log out" in early_exit_risk(fake_run)

    (tmp_path / getpass.getuser()).touch()
    assert early_exit_risk(fake_run) == ""
    (tmp_path / "cgroup").write_text(session)
    assert "when you log out" in early_exit_risk(fake_run)


def test_early_exit_warning_is_given_if_lighthouse_has_cpu_time_limit(
    fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (3600, 3600))
    assert "limited to 60 min of CPU time" in early_exit_risk(fake_run)


def test_early_exit_warning_is_given_if_lighthouse_runs_inside_slurm_job(
    fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURMD_NODENAME", "w1")
    assert "runs inside a Slurm job" in early_exit_risk(fake_run)


def test_error_for_unreachable_new_lighthouse_suggests_checking_lighthouse_host_setting(tmp_path: Path) -> None:
    """The profile has the address of one login node, but the user may be on another."""
    folder = LighthouseDir(tmp_path / "job")
    folder.path.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    folder.publish(Address(url=f"http://127.0.0.1:{port}", host="a", pid=7, identity="", user="me"), "")
    assert "if `lighthouse_host` is set, it must be an address of this machine" in process._unreachable_reason(
        folder, 7
    )
    assert process._unreachable_reason(folder, 8) is None


def test_lighthouse_name_of_another_user_is_rejected_if_running_or_directory_is_unwritable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All jobs of `slurm/lighthouse.sbatch` use the same name by default."""
    folder = LighthouseDir(tmp_path / "job")
    check_name_ownership(folder)
    url = f"http://127.0.0.1:{Relay(lambda: None, name='of alice').port}"
    alice_address = Address(url=url, host="a", pid=1, identity="", user="alice")
    folder.publish(alice_address, "of alice")
    with pytest.raises(UsageError, match="--name"):
        check_name_ownership(folder)

    folder.publish(alice_address, "killed")
    check_name_ownership(folder)  # Another user may replace a dead lighthouse.
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    with pytest.raises(UsageError, match="another user has a lighthouse"):
        check_name_ownership(folder)


def test_slow_start_is_awaited_until_its_address_proves_wrong(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(process, "WRONG_ADDRESS_TIMEOUT_SECONDS", 0.0)
    script = f"""
import json, os, pathlib, time
time.sleep(0.2)
draft = pathlib.Path({str(tmp_path)!r}, "draft")
draft.write_text(json.dumps(dict(url="http://127.0.0.1:{free_port()}", host="", pid=os.getpid(), identity="", user="")))
draft.rename(draft.with_name("address.1.json"))
time.sleep(60)
"""
    with pytest.raises(KitError, match="must be an address of this machine"):
        process.start_supervisor([sys.executable, "-c", script], LighthouseDir(tmp_path), tmp_path / "log", None)


@pytest.mark.parametrize(
    ("fields", "is_cancelled"),
    [
        ("JobState=CANCELLED Reason=None Restarts=1", True),
        ("JobState=COMPLETING Reason=None Restarts=1", True),
        ("JobState=RUNNING Reason=None Restarts=1", False),
        ("JobState=COMPLETING Reason=None Restarts=2", False),
        ("JobState=COMPLETING Reason=TimeLimit Restarts=1", False),
    ],
)
def test_reboot_requeue_and_time_limit_do_not_count_as_cancelling_the_lighthouse_job(
    fake_run: FakeRun, fields: str, is_cancelled: bool
) -> None:
    """Only a cancellation forbids a takeover."""
    fake_run.on("scontrol", out=f"JobId=7 {fields}\n")
    env = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}
    assert process.is_own_job_cancelled(env, Slurm(fake_run)) is is_cancelled
