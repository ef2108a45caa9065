"""What the supervisor of a lighthouse does with its server, its guardian, and the run that it serves."""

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
from typing import Any

import pytest

from launcher.common.errors import UsageError
from launcher.common.system import wait_until
from launcher.lighthouse import LighthouseDir, guardian_process, supervisor
from launcher.lighthouse.guardian_process import GuardianProcess
from launcher.lighthouse.supervisor import Supervisor
from launcher.run import Manifest, Outputs
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.recorded_logs import unpack_recording


@pytest.fixture
def folder(tmp_path: Path) -> LighthouseDir:
    return LighthouseDir(Outputs(tmp_path).lighthouses / "h-1")


def supervise(folder: LighthouseDir, echo: Callable[[str], None], **more: Any) -> Supervisor:
    outputs = Outputs(folder.path.parent.parent.parent)
    return Supervisor(folder, outputs, host="h", port=1, heartbeat_ms=1, echo=echo, **more)


def looks_until(look: Callable[[], None], condition: Callable[[], bool]) -> bool:
    """Look again and again, as the supervisor does, until something has happened."""

    def looked() -> bool:
        look()
        return condition()

    return wait_until(looked, 20.0)


# -- the server ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "message"),
    [(errno.EADDRINUSE, "port 1 is taken by another process"), (errno.EACCES, r"cannot listen on port 1 \(Permission")],
)
def test_only_a_port_in_use_is_reported_as_taken(
    folder: LighthouseDir, monkeypatch: pytest.MonkeyPatch, code: int, message: str
) -> None:
    def fail(*details: object, **more: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(supervisor, "Relay", fail)
    monkeypatch.setattr(supervisor, "listen_address", lambda host: "127.0.0.1")
    monkeypatch.setattr(supervisor, "describe_port_holder", lambda port: "")
    with pytest.raises(UsageError, match=message):
        supervise(folder, print)._start_relay()


def test_a_server_that_lives_and_does_not_answer_is_started_again(
    folder: LighthouseDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STATE_POLL_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(supervisor, "UNRESPONSIVE_TIMEOUT_SECONDS", 0.5)
    served = supervise(folder, print)
    with socket.create_server(("127.0.0.1", 0)) as silent, subprocess.Popen(["sleep", "60"]) as server:
        silent.settimeout(0)
        monkeypatch.setattr(supervisor, "RESPONSE_TIMEOUT_SECONDS", 0.1)
        served.server_output.endpoint = silent.getsockname()
        assert "stopped responding" in served._watch(server, served.join_timeout_ms)
        assert server.wait(10) < 0, "it was killed"


# -- the guardian ----------------------------------------------------------------------------


def guardian(tmp_path: Path, code: str) -> GuardianProcess:
    """A guardian that is this Python code."""
    run = Outputs(tmp_path).run_for_array(7)
    run.path.mkdir(parents=True)
    return GuardianProcess([sys.executable, "-uc", code], run, tmp_path / "log")


def test_a_guardian_that_dies_is_started_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guardian_process, "RESTART_DELAY_SECONDS", 0.0)
    dies = guardian(tmp_path, "import sys; print(sys.argv[1]); sys.exit(4)")
    # It may have died a third time before the log is read.
    assert looks_until(dies.ensure_running, lambda: (tmp_path / "log").read_text().startswith("tft-7\n" * 2))
    assert not dies.run_is_over
    dies.stop()


def test_a_run_whose_folder_is_away_is_not_over(tmp_path: Path) -> None:
    cannot_see = guardian(tmp_path, "raise SystemExit(2)")
    shutil.rmtree(Outputs(tmp_path).run_for_array(7).path)
    assert looks_until(cannot_see.ensure_running, lambda: cannot_see.start_at > 0)
    assert not cannot_see.run_is_over


def test_a_guardian_whose_run_is_over_has_time(tmp_path: Path) -> None:
    is_done = guardian(tmp_path, "raise SystemExit(3)")
    assert looks_until(is_done.ensure_running, lambda: is_done.run_is_over)
    assert is_done.start_at > time.monotonic() + 30


# -- the run that is served ------------------------------------------------------------------


def test_a_lighthouse_that_was_started_for_a_run_ends_with_it(folder: LighthouseDir, fake_run: FakeRun) -> None:
    said: list[str] = []
    served = supervise(folder, said.append, with_run=True, guardian=["true"])
    folder.claim(7, "hsdp", Slurm(fake_run))
    assert looks_until(served.poll, lambda: served.should_stop)
    assert said == ["run tft-7 is over"]


def test_a_lighthouse_that_was_started_for_a_run_ends_without_one(
    folder: LighthouseDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    unused = supervise(folder, said.append, with_run=True)
    unused.poll()
    assert not unused.should_stop

    monkeypatch.setattr(supervisor, "UNCLAIMED_TIMEOUT_SECONDS", 0.0)
    unused.poll()
    assert (unused.should_stop, said) == (True, ["no run claimed this lighthouse"])


@pytest.mark.parametrize(
    ("method", "join_ms"), [("hsdp", supervisor.JOIN_TIMEOUT_MS), ("diloco", supervisor.SEMI_SYNC_JOIN_TIMEOUT_MS)]
)
def test_groups_that_train_alone_for_long_are_waited_for(
    folder: LighthouseDir, fake_run: FakeRun, method: str, join_ms: int
) -> None:
    served = supervise(folder, print)
    folder.claim(7, method, Slurm(fake_run))
    served.poll()
    assert served.join_timeout_ms == join_ms


def test_a_run_is_told_nothing_of_the_groups_of_the_run_before(folder: LighthouseDir, fake_run: FakeRun) -> None:
    said: list[str] = []
    served = supervise(folder, said.append)
    outputs = Outputs(folder.path.parent.parent.parent)
    fake_run.on("squeue")
    for run in (7, 8):
        outputs.run_for_array(run).path.mkdir(parents=True)

    folder.claim(7, "hsdp", Slurm(fake_run))
    served.poll()
    log = (unpack_recording("kill-replica") / "lighthouse.log").read_bytes()
    os.write(served.server_output.write_fd, log + b"the end\n")
    assert wait_until(lambda: "the end" in said, 10.0)

    folder.claim(8, "hsdp", Slurm(fake_run))
    served.poll()
    served.server_output.emit_state_events(time.time())
    served.write_events()
    first, second = ((outputs.run_for_array(run).path / "lighthouse.0.jsonl") for run in (7, 8))
    assert '"membership"' in first.read_text()
    told = second.read_text() if second.exists() else ""
    assert told.count("\n") == told.count('"requested":[]'), "only that no group waits now"


def test_a_full_disk_does_not_end_the_lighthouse(folder: LighthouseDir) -> None:
    def write() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    said: list[str] = []
    served = supervise(folder, said.append)
    for _ in range(2):
        served.run_logging_disk_errors(write)
    assert len(said) == 1, "it says so once"


@pytest.mark.parametrize(
    ("run_json", "is_open"),
    [
        (None, False),  # the run has just claimed the lighthouse
        ({"has_secret": True}, False),
        ({}, True),  # a run of version 1.4
    ],
)
def test_everybody_gets_in_unless_the_run_knows_the_secret(
    folder: LighthouseDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch,
    run_json: dict[str, Any] | None, is_open: bool,
) -> None:  # fmt: skip
    doors: list[bool] = []

    class Relay:
        def __init__(self, *details: object, **more: object) -> None: ...

        def set_access(self, *, allow_anonymous: bool) -> tuple[str, ...]:
            doors.append(allow_anonymous)
            return ("10.0.0.9",)

    monkeypatch.setattr(supervisor, "Relay", Relay)
    said: list[str] = []
    served = supervise(folder, said.append)
    served._start_relay()
    served.poll()
    folder.claim(7, "hsdp", Slurm(fake_run))
    if run_json is not None:
        run = Outputs(folder.path.parent.parent.parent).run_for_array(7)
        run.create(Manifest(run="tft-7", array_job_id=7, group_size=2, ranks_per_group=1, config="", **run_json))
    served.poll()
    assert doors == [True, is_open]
    assert said == ["10.0.0.9 was rejected: it did not authenticate with this lighthouse's secret"], "once"
