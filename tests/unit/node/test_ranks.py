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

from launcher.common.protocol.exit_causes import Cause, ExitInfo
from launcher.common.system import wait_until
from launcher.node import exit_diagnosis, ranks
from launcher.node.exit_diagnosis import Failure
from launcher.node.hangs.rank_stacks import process_state
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import Ranks
from launcher.replica_group.all_ranks import poll_failures
from tests.support.paths import REPOSITORY


def test_ranks_restart_after_the_socket_directory_is_emptied_and_despite_a_long_tmpdir(tmp_path: Path) -> None:
    """systemd's RemoveIPC empties /dev/shm at logout. A socket path is limited to 107 bytes."""
    long_tmpdir = tmp_path / ("of-this-job-" * 9)
    long_tmpdir.mkdir()
    (tmp_path / "run_entry.py").write_text(
        "import multiprocessing.connection\ndef run(*args): multiprocessing.connection.Listener().close()\n"
    )
    code = f"""if True:
        import os, shutil, sys
        from launcher.node import ranks
        from launcher.node.launch_spec import LaunchSpec
        from launcher.node.hangs import rank_stacks

        rank_stacks.SOCKET_DIR_CANDIDATES = (shm := sys.argv[1],)
        ranks.rank.run_forked = __import__("run_entry").run
        spec = LaunchSpec(entry="", flags=[], env={{}}, folder={str(tmp_path)!r}, ranks=1, master="h:1", nodes=["w0"])
        for attempt in range(2):
            node_ranks = ranks.Ranks(spec)
            node_ranks.fork()
            assert node_ranks.poll(30) == []
            shutil.rmtree(shm)
            os.mkdir(shm)
            node_ranks.wait()
    """
    with tempfile.TemporaryDirectory(dir="/tmp") as shm:
        env = {**os.environ, "TMPDIR": str(long_tmpdir), "PYTHONPATH": str(tmp_path)}
        subprocess.run([sys.executable, "-c", code, shm], env=env, check=True, timeout=60)


def test_alarm_timeout_interrupts_a_hung_call() -> None:
    with pytest.raises(TimeoutError), ranks.alarm_timeout(1):
        time.sleep(20)


def test_fork_server_death_before_or_after_ranks_start_is_reported_as_rank_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forkserver, "ensure_running", lambda: None)
    spec = LaunchSpec(entry="x", flags=[], env={}, folder=str(tmp_path), ranks=2, master="h:1", nodes=["w0"])

    class Process:
        """A process whose fork server has died, as after an OOM kill."""

        pid, exitcode, sentinel = 7, 1, 0

        def __init__(self, **kwargs: object) -> None: ...

        def start(self) -> None:
            raise EOFError("unexpected EOF")

    context = SimpleNamespace(Process=Process)
    monkeypatch.setattr(multiprocessing, "get_context", lambda name: context)
    node_ranks = Ranks(spec)
    node_ranks.fork()
    assert [failure.killed for failure in poll_failures([node_ranks], 0.0) or ()] == [True]
    node_ranks.wait()

    node_ranks = Ranks(spec)
    node_ranks._processes = [Process()]  # type: ignore[list-item]
    assert [f.reason for f in poll_failures([node_ranks], 0.0) or ()] == ["rank 0 (pid 7) exited with code 1"]


def failure_after_signal(
    number: signal.Signals, folder: Path, *, before_poll: Callable[[], object] = lambda: None
) -> Failure:
    """Return the failure of a rank that the signal killed, calling ``before_poll`` before it is detected."""
    node_ranks = Ranks(LaunchSpec(entry="x", flags=[], env={}, folder=str(folder), ranks=1, master="h:1", nodes=["w0"]))
    node_ranks._processes = [SimpleNamespace(pid=7, exitcode=-number, sentinel=0)]  # type: ignore[list-item]
    before_poll()
    reported = poll_failures([node_ranks], 0.0)
    assert reported
    return reported[0]


def test_failure_reason_of_aborted_rank_names_cuda_error_from_its_error_file_or_log(tmp_path: Path) -> None:
    error = "CUDA error: uncorrectable ECC error encountered"
    line = (
        f"[rank0]:[E1] [Rank 0] Process group watchdog thread terminated with exception: {error}\n"
        "CUDA kernel errors …\n"
    )
    (tmp_path / "0.log").write_text(line)
    failure = failure_after_signal(signal.SIGABRT, tmp_path)
    assert failure.reason == f"rank 0 (pid 7) was killed by SIGABRT: {error}"
    assert failure.killed

    error_record = {"t": 3.0, "message": f"AcceleratorError: {error}", "cause": "CRASH", "error": "x"}
    (tmp_path / "0.error").write_text(json.dumps(error_record))
    failure = failure_after_signal(signal.SIGABRT, tmp_path)
    assert failure.reason == f"rank 0 (pid 7) failed: AcceleratorError: {error}"
    assert (failure.t, failure.ending.error, failure.killed) == (3.0, "x", False)


def test_rank_aborted_by_nccl_peer_loss_is_marked_as_possible_secondary_failure(tmp_path: Path) -> None:
    """The peer may be on another node, whose failure reaches the launcher a second later."""
    nccl_error = "NCCL error: remote process exited or there was a network error, NCCL version 2.28.9"
    (tmp_path / "0.log").write_text(f"[Rank 0] Process group watchdog thread terminated with exception: {nccl_error}\n")
    failure = failure_after_signal(signal.SIGABRT, tmp_path)
    assert failure.reason == f"rank 0 (pid 7) was killed by SIGABRT: {nccl_error}"
    assert not failure.killed
    assert failure.may_be_secondary


def test_oom_kill_is_distinguished_from_other_sigkill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events = tmp_path / "vmstat"
    events.write_text("drop_slab 0\noom_kill 3\n")
    monkeypatch.setattr(exit_diagnosis, "VMSTAT_PATH", events)
    monkeypatch.setattr(ranks, "cgroup_oom_kill_count", lambda: None)  # See test_oom_attribution.py for cgroups.

    plain_kill = failure_after_signal(signal.SIGKILL, tmp_path)
    assert plain_kill.reason == "rank 0 (pid 7) was killed by SIGKILL"
    assert plain_kill.ending == ExitInfo(cause=Cause.CRASH, error="SIGKILL")

    oom_kill = failure_after_signal(
        signal.SIGKILL, tmp_path, before_poll=lambda: events.write_text("drop_slab 0\noom_kill 4\n")
    )
    assert oom_kill.reason == "rank 0 (pid 7) was killed by SIGKILL: the node ran out of memory"
    assert oom_kill.ending.cause is Cause.OUT_OF_MEMORY


def test_failed_rank_with_blocked_thread_records_its_error_and_is_killed_by_sigalrm(tmp_path: Path) -> None:
    program = """if True:
        import threading, time
        from launcher.train.runtime import error_file

        error_file.EXIT_TIMEOUT_SECONDS = 1
        threading.Thread(target=time.sleep, args=[60]).start()
        with error_file.record_failures():
            raise ValueError("x")
    """
    env = {**os.environ, "TFT_RANKS": str(tmp_path), "RANK": "0"}
    command = [sys.executable, "-c", program]
    result = subprocess.run(command, cwd=REPOSITORY, env=env, capture_output=True, timeout=50, check=False)
    assert result.returncode == -signal.SIGALRM, result.stderr
    assert json.loads((tmp_path / "0.error").read_text())["message"] == "ValueError: x"


def wait_for_signal_effect(pid: int, number: signal.Signals) -> None:
    """Wait until the process is stopped after SIGSTOP, or running after SIGCONT."""
    assert wait_until(lambda: (process_state(pid) == "T") == (number == signal.SIGSTOP), 20)


def test_suspended_rank_counts_as_failed_only_if_stopped_in_consecutive_polls(tmp_path: Path) -> None:
    spec = LaunchSpec(entry="x", flags=[], env={}, folder=str(tmp_path), ranks=1, master="h:1", nodes=["w0"])

    with subprocess.Popen(["sleep", "60"]) as process, socket.socket() as silent:
        node_ranks = Ranks(spec)
        node_ranks._processes = [SimpleNamespace(pid=process.pid, exitcode=None, sentinel=silent)]  # type: ignore[list-item]
        for number in (signal.SIGSTOP, signal.SIGCONT, signal.SIGSTOP):
            assert [node_ranks.poll() for _ in range(ranks.MAX_STOPPED_POLLS - 1)] == [None] * (
                ranks.MAX_STOPPED_POLLS - 1
            )
            process.send_signal(number)
            wait_for_signal_effect(process.pid, number)

        polls = [node_ranks.poll() for _ in range(ranks.MAX_STOPPED_POLLS)]
        process.kill()

    assert polls[:-1] == [None] * (ranks.MAX_STOPPED_POLLS - 1)
    assert [failure.reason for failure in polls[-1] or ()] == [f"stopped: a signal suspended pid {process.pid}"]


@pytest.mark.parametrize("entry", ["reporting_entry", "launcher.train.script"])
def test_ranks_prefer_only_a_pythonpath_entry_that_contains_torch(tmp_path: Path, entry: str) -> None:
    """The fork server and its ranks must agree, because torch finds its backends through package metadata."""
    for package in ("torch_module/torch", "old_module/numpy"):
        (tmp_path / package).mkdir(parents=True)
        (tmp_path / package / "__init__.py").touch()
    metadata = tmp_path / "torch_module/torch-9.0.dist-info/METADATA"
    metadata.parent.mkdir()
    metadata.write_text("Name: torch\nVersion: 9.0\n")
    (tmp_path / "old_module/reporting_entry.py").write_text(
        """if True:
        import importlib.metadata, importlib.util, sys
        from launcher.train import rank

        def report(*args):
            folders = [importlib.util.find_spec(name).origin.split("/")[-3] for name in ("torch", "numpy")]
            with open("report", "a") as file:
                print(importlib.metadata.version("torch"), *folders, file=file)

        def run(*args):
            sys.modules.pop("torch", None)
            rank.run = report
            rank.run_forked(*args)

        preload = report
        """
    )
    code = f"""if True:
        import reporting_entry, types
        from launcher.common.startup import demote_pythonpath
        from launcher.creation.run_creation import _package_versions
        from launcher.node import ranks
        from launcher.node.launch_spec import LaunchSpec

        demote_pythonpath(also_for_torch=True)
        assert _package_versions([])["torch"] == "9.0"
        ranks.rank = types.SimpleNamespace(run_forked=reporting_entry.run)
        spec = LaunchSpec(entry={entry!r}, flags=[], env={{}}, folder=".", ranks=1, master="h:1", nodes=["w0"])
        node_ranks = ranks.Ranks(spec)
        node_ranks.fork()
        assert node_ranks.poll(30) == []
        node_ranks.wait()
    """
    env = {**os.environ, "PYTHONPATH": f"{tmp_path}/old_module:{tmp_path}/torch_module"}
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=env, check=True, timeout=60)
    assert set((tmp_path / "report").read_text().splitlines()) == {"9.0 torch_module site-packages"}
