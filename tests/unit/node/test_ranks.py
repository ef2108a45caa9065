"""Tests of `launcher/node/ranks.py`."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing import forkserver
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.exit_causes import Cause, ExitInfo
from launcher.common.system import wait_until
from launcher.node import ranks
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import Ranks
from launcher.recovery import failures
from launcher.recovery.failures import Failure
from launcher.recovery.hangs.rank_stacks import process_state
from launcher.replica_group.all_ranks import poll_failures
from tests.support.paths import REPOSITORY


def test_a_long_path_for_temporary_files_leaves_room_for_a_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = tmp_path / ("of-this-job-" * 9)
    usual.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(usual))
    found: list[str] = []
    monkeypatch.setattr(forkserver, "ensure_running", lambda: found.append(tempfile.gettempdir()))

    ranks.start_forkserver(LaunchSpec(entry="x", flags=[], env={}, folder="", ranks=1, master="h:1", nodes=["w0"]))
    assert len(f"{found[0]}/pymp-12345678/listener-12345678") <= 107
    assert tempfile.gettempdir() == str(usual)


def test_imports_that_hang_are_given_up() -> None:
    with pytest.raises(TimeoutError), ranks.alarm_timeout(1):
        time.sleep(20)


def test_ranks_that_could_not_begin_are_a_failure_and_not_the_end_of_the_launcher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forkserver, "ensure_running", lambda: None)
    start = LaunchSpec(entry="x", flags=[], env={}, folder=str(tmp_path), ranks=2, master="h:1", nodes=["w0"])

    class Process:
        """Its parent has died, as when the kernel needs memory."""

        pid, exitcode, sentinel = 7, 1, 0

        def __init__(self, **details: object) -> None: ...

        def start(self) -> None:
            raise EOFError("unexpected EOF")

    context = SimpleNamespace(Process=Process)
    monkeypatch.setattr(multiprocessing, "get_context", lambda name: context)
    one = Ranks(start)
    one.fork()
    assert [failure.killed for failure in poll_failures([one], 0.0) or ()] == [True]
    one.wait()

    one = Ranks(start)
    one._processes = [Process()]  # type: ignore[list-item]
    assert [f.reason for f in poll_failures([one], 0.0) or ()] == ["rank 0 (pid 7) exited with code 1"]


def ended_by(number: signal.Signals, folder: Path, *, then: Callable[[], object] = lambda: None) -> Failure:
    """Why the launcher says that a rank has ended, which a signal has killed. ``then``: what happens before."""
    one = Ranks(LaunchSpec(entry="x", flags=[], env={}, folder=str(folder), ranks=1, master="h:1", nodes=["w0"]))
    one._processes = [SimpleNamespace(pid=7, exitcode=-number, sentinel=0)]  # type: ignore[list-item]
    then()
    found = poll_failures([one], 0.0)
    assert found
    return found[0]


def test_a_rank_that_torch_aborts_after_an_error_of_its_gpu_says_so(tmp_path: Path) -> None:
    why = "CUDA error: uncorrectable ECC error encountered"
    line = (
        f"[rank0]:[E1] [Rank 0] Process group watchdog thread terminated with exception: {why}\nCUDA kernel errors …\n"
    )
    (tmp_path / "0.log").write_text(line)
    found = ended_by(signal.SIGABRT, tmp_path)
    assert found.reason == f"rank 0 (pid 7) was killed by SIGABRT: {why}"
    assert found.killed

    said = {"t": 3.0, "message": f"AcceleratorError: {why}", "cause": "CRASH", "error": "x"}
    (tmp_path / "0.error").write_text(json.dumps(said))
    found = ended_by(signal.SIGABRT, tmp_path)
    assert found.reason == f"rank 0 (pid 7) failed: AcceleratorError: {why}"
    assert (found.t, found.ending.error, found.killed) == (3.0, "x", False)


def test_a_rank_that_nccl_ends_because_another_one_has_ended_is_not_the_cause(tmp_path: Path) -> None:
    """That one may be on another node, of which the launcher hears a second later."""
    why = "NCCL error: remote process exited or there was a network error, NCCL version 2.28.9"
    (tmp_path / "0.log").write_text(f"[Rank 0] Process group watchdog thread terminated with exception: {why}\n")
    found = ended_by(signal.SIGABRT, tmp_path)
    assert found.reason == f"rank 0 (pid 7) was killed by SIGABRT: {why}"
    assert not found.killed
    assert found.may_be_secondary


def test_a_rank_that_linux_kills_to_get_memory_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events = tmp_path / "vmstat"
    events.write_text("drop_slab 0\noom_kill 3\n")
    monkeypatch.setattr(failures, "VMSTAT_PATH", events)
    monkeypatch.setattr(ranks, "cgroup_oom_kill_count", lambda: None)  # See test_oom_attribution.py for cgroups.

    by_hand = ended_by(signal.SIGKILL, tmp_path)
    assert by_hand.reason == "rank 0 (pid 7) was killed by SIGKILL"
    assert by_hand.ending == ExitInfo(cause=Cause.CRASH, error="SIGKILL")

    by_linux = ended_by(signal.SIGKILL, tmp_path, then=lambda: events.write_text("drop_slab 0\noom_kill 4\n"))
    assert by_linux.reason == "rank 0 (pid 7) was killed by SIGKILL: the node ran out of memory"
    assert by_linux.ending.cause is Cause.OUT_OF_MEMORY


def test_a_rank_that_has_failed_ends_though_a_thread_waits_for_a_quorum(tmp_path: Path) -> None:
    program = """if True:
        import threading, time
        from launcher.train import failure

        failure.EXIT_TIMEOUT_SECONDS = 1
        threading.Thread(target=time.sleep, args=[60]).start()
        with failure.record_failures():
            raise ValueError("x")
    """
    env = {**os.environ, "TFT_RANKS": str(tmp_path), "RANK": "0"}
    command = [sys.executable, "-c", program]
    ended = subprocess.run(command, cwd=REPOSITORY, env=env, capture_output=True, timeout=50, check=False)
    assert ended.returncode == -signal.SIGALRM, ended.stderr
    assert json.loads((tmp_path / "0.error").read_text())["message"] == "ValueError: x"


def stops_or_goes_on(pid: int, number: signal.Signals) -> None:
    """Wait until a signal has had its effect."""
    assert wait_until(lambda: (process_state(pid) == "T") == (number == signal.SIGSTOP), 20)


def test_a_rank_that_was_stopped_is_given_up_and_one_that_goes_on_is_not(tmp_path: Path) -> None:
    start = LaunchSpec(entry="x", flags=[], env={}, folder=str(tmp_path), ranks=1, master="h:1", nodes=["w0"])

    with subprocess.Popen(["sleep", "60"]) as process, socket.socket() as silent:
        one = Ranks(start)
        one._processes = [SimpleNamespace(pid=process.pid, exitcode=None, sentinel=silent)]  # type: ignore[list-item]
        for number in (signal.SIGSTOP, signal.SIGCONT, signal.SIGSTOP):
            assert [one.failures() for _ in range(ranks.MAX_STOPPED_POLLS - 1)] == [None] * (
                ranks.MAX_STOPPED_POLLS - 1
            )
            process.send_signal(number)
            stops_or_goes_on(process.pid, number)

        found = [one.failures() for _ in range(ranks.MAX_STOPPED_POLLS)]
        process.kill()

    assert found[:-1] == [None] * (ranks.MAX_STOPPED_POLLS - 1)
    assert [failure.reason for failure in found[-1] or ()] == [f"stopped: a signal suspended pid {process.pid}"]
