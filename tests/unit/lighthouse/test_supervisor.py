"""Tests of how the lighthouse's supervisor manages its server, its guardian and its run."""

from __future__ import annotations

import errno
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from launcher.common.errors import UsageError
from launcher.common.system import wait_until
from launcher.lighthouse import LighthouseDir, guardian_process, supervisor
from launcher.lighthouse.guardian_process import GuardianProcess
from launcher.lighthouse.supervisor import Supervisor
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.recorded_logs import unpack_recording


@pytest.fixture
def folder(tmp_path: Path) -> LighthouseDir:
    return LighthouseDir(Outputs(tmp_path).lighthouses / "h-1")


def make_supervisor(folder: LighthouseDir, **kwargs: Any) -> Supervisor:
    outputs = Outputs(folder.path.parent.parent.parent)
    return Supervisor(folder, outputs, host="h", port=1, heartbeat_ms=1, **kwargs)


def poll_until(poll: Callable[[], None], condition: Callable[[], bool]) -> bool:
    """Call ``poll`` repeatedly, as the supervisor does, until ``condition`` holds."""

    def poll_and_check() -> bool:
        poll()
        return condition()

    return wait_until(poll_and_check, 20.0)


# -- the server ------------------------------------------------------------------------------


@pytest.mark.parametrize(("python", "advice"), [((3, 13), "pip install"), ((3, 14), "an environment with Python 3.13")])
def test_missing_torchft_gets_the_pip_command_only_if_it_has_a_wheel(folder, monkeypatch, python, advice):
    monkeypatch.setattr(supervisor, "find_native_module", lambda: "")
    monkeypatch.setattr("launcher.common.torchft_builds.sys", SimpleNamespace(version_info=python))
    with pytest.raises(UsageError, match=advice):
        make_supervisor(folder).run()


@pytest.mark.parametrize(
    ("code", "message"),
    [(errno.EADDRINUSE, "port 1 is taken by another process"), (errno.EACCES, r"cannot listen on port 1 \(Permission")],
)
def test_lighthouse_bind_error_is_reported_as_port_taken_only_if_port_is_in_use(
    folder: LighthouseDir, monkeypatch: pytest.MonkeyPatch, code: int, message: str
) -> None:
    def fail(*args: object, **kwargs: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(supervisor, "Relay", fail)
    monkeypatch.setattr(supervisor, "listen_address", lambda host: "127.0.0.1")
    monkeypatch.setattr(supervisor, "describe_port_holder", lambda port: "")
    with pytest.raises(UsageError, match=message):
        make_supervisor(folder)._start_relay()


def test_supervisor_kills_unresponsive_lighthouse_server(
    folder: LighthouseDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STATE_POLL_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(supervisor, "UNRESPONSIVE_TIMEOUT_SECONDS", 0.5)
    lighthouse = make_supervisor(folder)
    with socket.create_server(("127.0.0.1", 0)) as silent, subprocess.Popen(["sleep", "60"]) as server:
        silent.settimeout(0)
        monkeypatch.setattr(supervisor, "RESPONSE_TIMEOUT_SECONDS", 0.1)
        lighthouse.server_output.endpoint = silent.getsockname()
        assert "stopped responding" in lighthouse._watch(server, lighthouse.join_timeout_ms)
        assert server.wait(10) < 0, "the server must be killed"


# -- the guardian ----------------------------------------------------------------------------


def make_guardian(tmp_path: Path, code: str) -> GuardianProcess:
    """Return a guardian process that runs the Python ``code``."""
    run = Outputs(tmp_path).run_for_array(7)
    run.path.mkdir(parents=True)
    return GuardianProcess([sys.executable, "-uc", code], run, tmp_path / "log")


def test_crashed_guardian_is_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guardian_process, "RESTART_DELAY_SECONDS", 0.0)
    guardian = make_guardian(tmp_path, "import sys; print(sys.argv[1]); sys.exit(4)")
    # It may have died a third time before the log is read.
    assert poll_until(guardian.ensure_running, lambda: (tmp_path / "log").read_text().startswith("tft-7\n" * 2))
    assert not guardian.run_is_over
    guardian.stop()


def test_guardian_exit_with_missing_run_directory_does_not_mark_run_as_over(tmp_path: Path) -> None:
    guardian = make_guardian(tmp_path, "raise SystemExit(2)")
    shutil.rmtree(Outputs(tmp_path).run_for_array(7).path)
    assert poll_until(guardian.ensure_running, lambda: guardian.start_at > 0)
    assert not guardian.run_is_over


def test_guardian_exit_code_3_marks_run_as_over_and_delays_guardian_restart(tmp_path: Path) -> None:
    guardian = make_guardian(tmp_path, "raise SystemExit(3)")
    assert poll_until(guardian.ensure_running, lambda: guardian.run_is_over)
    assert guardian.start_at > time.monotonic() + 30


def test_guardian_of_finished_run_is_not_restarted(tmp_path: Path) -> None:
    guardian = make_guardian(tmp_path, "pass")
    Outputs(tmp_path).run_for_array(7).finished.touch()
    assert poll_until(guardian.ensure_running, lambda: guardian.run_is_over)
    (tmp_path / "log").unlink()
    guardian.start_at = 0.0
    guardian.ensure_running()
    assert not (tmp_path / "log").exists()


# -- the run that is served ------------------------------------------------------------------


def test_per_run_lighthouse_stops_when_its_run_ends(
    logged_lines: list[str], folder: LighthouseDir, fake_run: FakeRun
) -> None:
    lighthouse = make_supervisor(folder, with_run=True, guardian=["true"])
    folder.claim(7, "hsdp", Slurm(fake_run))
    assert poll_until(lighthouse.poll, lambda: lighthouse.should_stop)
    assert logged_lines == ["run tft-7 is over"]


def test_reused_lighthouse_stops_the_guardian_of_its_previous_run(folder: LighthouseDir, fake_run: FakeRun) -> None:
    script = 'echo $$; if [ "$0" = tft-7 ]; then exec sleep 60; fi'
    lighthouse = make_supervisor(folder, with_run=True, guardian=["sh", "-c", script])
    fake_run.on("squeue")
    folder.claim(7, "hsdp", Slurm(fake_run))
    log = folder.path / "guardian.log"
    assert poll_until(lighthouse.poll, lambda: bool(log.read_text()))
    guardian = psutil.Process(int(log.read_text()))

    folder.claim(8, "hsdp", Slurm(fake_run))
    assert poll_until(lighthouse.poll, lambda: lighthouse.should_stop)
    assert not guardian.is_running()


def test_per_run_lighthouse_stops_if_never_claimed(
    logged_lines: list[str], folder: LighthouseDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    lighthouse = make_supervisor(folder, with_run=True, is_reserved=True)
    lighthouse.poll()
    assert not lighthouse.should_stop

    monkeypatch.setattr(supervisor, "UNCLAIMED_TIMEOUT_SECONDS", 0.0)
    lighthouse.poll()
    assert (lighthouse.should_stop, logged_lines) == (True, ["no run claimed this lighthouse"])


def test_users_lighthouse_with_run_outlasts_the_wait_in_the_queue(folder, monkeypatch):
    monkeypatch.setattr(supervisor, "UNCLAIMED_TIMEOUT_SECONDS", 0.0)
    lighthouse = make_supervisor(folder, with_run=True)
    lighthouse.poll()
    assert not lighthouse.should_stop


@pytest.mark.parametrize(
    ("method", "join_ms"), [("hsdp", supervisor.JOIN_TIMEOUT_MS), ("diloco", supervisor.SEMI_SYNC_JOIN_TIMEOUT_MS)]
)
def test_lighthouse_join_timeout_depends_on_whether_claiming_run_uses_hsdp_or_diloco(
    folder: LighthouseDir, fake_run: FakeRun, method: str, join_ms: int
) -> None:
    lighthouse = make_supervisor(folder)
    folder.claim(7, method, Slurm(fake_run))
    lighthouse.poll()
    assert lighthouse.join_timeout_ms == join_ms


def test_reused_lighthouse_writes_no_events_of_previous_run_to_new_run(
    logged_lines: list[str], folder: LighthouseDir, fake_run: FakeRun
) -> None:
    lighthouse = make_supervisor(folder)
    outputs = Outputs(folder.path.parent.parent.parent)
    fake_run.on("squeue")
    for run in (7, 8):
        outputs.run_for_array(run).path.mkdir(parents=True)

    folder.claim(7, "hsdp", Slurm(fake_run))
    lighthouse.poll()
    log = (unpack_recording("kill-replica") / "lighthouse.log").read_bytes()
    os.write(lighthouse.server_output.write_fd, log + b"the end\n")
    assert wait_until(lambda: "the end" in logged_lines, 10.0)

    folder.claim(8, "hsdp", Slurm(fake_run))
    lighthouse.poll()
    lighthouse.server_output.emit_state_events(time.time())
    lighthouse.write_events()
    first, second = ((outputs.run_for_array(run).path / "lighthouse.0.jsonl") for run in (7, 8))
    assert '"membership"' in first.read_text()
    second_events = second.read_text() if second.exists() else ""
    assert second_events.count("\n") == second_events.count('"requested":[]'), (
        "the only events report that no group is waiting"
    )


def test_lighthouse_supervisor_logs_repeated_disk_error_once_without_raising(
    logged_lines: list[str], folder: LighthouseDir
) -> None:
    def write() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    lighthouse = make_supervisor(folder)
    for _ in range(2):
        lighthouse.run_logging_disk_errors(write)
    assert len(logged_lines) == 1, "the error must be logged only once"


def test_rejected_client_is_logged_once(
    logged_lines: list[str], folder: LighthouseDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "Relay", lambda *_, access, **__: access.rejected_addresses.add("10.0.0.9"))
    lighthouse = make_supervisor(folder)
    lighthouse._start_relay()
    lighthouse.poll()
    lighthouse.poll()
    assert logged_lines == ["10.0.0.9 was rejected: it did not authenticate with this lighthouse's secret"]
