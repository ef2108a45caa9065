"""Ranks on other nodes: which node is blamed for a failure, and how the launcher inspects them."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.system import wait_until
from launcher.extras.hooks import rank_records
from launcher.extras.hooks.rank_records import LAUNCHER_HOSTNAME, RankRecord
from launcher.extras.own_command.processes import command_process, node_watcher, remote_nodes
from launcher.extras.own_command.processes.command_process import CommandProcess
from launcher.extras.own_command.processes.remote_nodes import RemoteNodes
from launcher.extras.own_command.processes.srun_exits import SrunLog
from launcher.node.hangs.blamed_rank import UNRESPONSIVE
from launcher.node.launch_spec import LaunchSpec

PEER_LOST = "RuntimeError: Connection closed by peer"


def register(folder: Path, rank: int, pid: int = 0, world_size: int = 2) -> Path:
    """Register a rank as the only task of the node ``n<rank>``, and return the node's directory."""
    node = folder / "nodes" / f"n{rank}"
    node.mkdir(parents=True, exist_ok=True)
    pid = pid or 100 + rank
    record = RankRecord(pid=pid, own_pid=pid, node=node.name, task=rank, world_size=world_size, socket="/nonexistent")
    (node / f"{rank}.rank").write_text(json.dumps(record._asdict()))
    return node


def raise_error(folder: Path, rank: int, message: str, t: float, node: str = "") -> None:
    fields = {"t": t, "message": message, "pid": 100 + rank, "node": node or f"n{rank}"}
    (folder / f"{rank}.error").write_text(json.dumps(fields))


def srun_logs(folder: Path, *lines: str) -> None:
    with (folder / "0.log").open("a") as log:
        log.writelines(f"srun: {line}\n" for line in lines)


def command_in(folder: Path, words: str = "srun python train.py") -> CommandProcess:
    """Return a command whose launcher is on the node ``n0``, without starting it."""
    env = {"SLURM_JOB_ID": "1"}
    spec = LaunchSpec(entry="", flags=words.split(), env=env, folder=str(folder), ranks=1, master="", nodes=["n0"])
    command = CommandProcess(spec)
    command._process = SimpleNamespace(pid=2**30)
    command._sockets_dir = folder / "sockets"
    return command


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The ranks directory of an attempt with two registered ranks."""
    for rank in (0, 1):
        register(tmp_path, rank)
    return tmp_path


# -- Blame ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
def test_multi_node_command_failure_is_blamed_on_rank_with_earliest_exception(
    folder: Path, first: int, second: int
) -> None:
    raise_error(folder, first, "ValueError: no data", 10.0)
    raise_error(folder, second, "EOFError", 11.0)
    cause = command_in(folder)._diagnose_failures(1)[0]
    assert (cause.node or "n0") == f"n{first}"
    assert "no data" in cause.reason


def test_rank_that_lost_its_peer_is_not_blamed_even_if_its_clock_is_behind(folder: Path) -> None:
    raise_error(folder, 0, PEER_LOST, 10.0)
    raise_error(folder, 1, "ValueError: no data", 11.0)
    assert command_in(folder)._diagnose_failures(1)[0].node == "n1"


def test_killed_remote_rank_is_blamed_based_on_failure_file_written_by_torchrun_on_its_node(folder: Path) -> None:
    raise_error(folder, 0, "EOFError", 10.0)
    (folder / "node-0.failed").write_text(json.dumps({0: [10, 100, 1]}))
    (folder / "node-0.n1.failed").write_text(json.dumps({1: [11, 101, -9]}))
    srun_logs(folder, "error: n0: task 0: Exited with exit code 1", "error: n1: task 1: Exited with exit code 1")
    assert command_in(folder)._diagnose_failures(1)[0].reason == "rank 1 (pid 101) on n1 was killed by SIGKILL"


def test_task_killed_by_srun_after_peer_failed_is_not_blamed_for_failure(folder: Path) -> None:
    raise_error(folder, 1, "ValueError: no data", time.time())
    srun_logs(
        folder, "error: n1: task 1: Exited with exit code 1", "Terminating StepId=1.0", "error: n0: task 0: Killed"
    )
    assert [failure.node for failure in command_in(folder)._diagnose_failures(137)] == ["n1"]


def test_killed_task_is_blamed_even_if_srun_reports_its_peer_first(folder: Path) -> None:
    raise_error(folder, 0, PEER_LOST, 10.0)
    srun_logs(
        folder, "error: n0: task 0: Exited with exit code 1", "Terminating StepId=1.0", "error: n1: task 1: Killed"
    )
    assert command_in(folder)._diagnose_failures(137)[0].node == "n1"


def test_srun_out_of_memory_message_attributes_failure_to_oom_on_remote_node(folder: Path) -> None:
    srun_logs(folder, "error: n1: task 1: Out Of Memory")
    (cause,) = command_in(folder)._diagnose_failures(1)
    assert (cause.node, cause.ending.cause.name) == ("n1", "OUT_OF_MEMORY")


def test_failure_before_any_rank_registers_is_attributed_to_node_named_in_error_file(tmp_path: Path) -> None:
    raise_error(tmp_path, 0, "ImportError: libcuda.so", 10.0, node="n1")
    (cause,) = command_in(tmp_path)._diagnose_failures(1)
    assert cause.node == "n1"
    assert "libcuda" in cause.reason


def test_killed_remote_rank_is_failure_despite_script_exit_code_0_unless_script_restarted_it(folder: Path) -> None:
    command = command_in(folder, "bash job.sh")
    assert not command._find_masked_failures()
    srun_logs(folder, "error: n1: task 1: Killed")
    assert [failure.node for failure in command._find_masked_failures()] == ["n1"]
    register(folder, 1, pid=500)  # The script has started the training again.
    assert not command._find_masked_failures()


def test_srun_step_that_fails_before_any_rank_registers_is_not_a_training_failure(tmp_path: Path) -> None:
    command = command_in(tmp_path, "bash job.sh")
    srun_logs(tmp_path, "error: n1: task 1: Exited with exit code 1")
    assert not command._exits.poll_srun_exits()
    register(tmp_path, 1)
    assert not command._find_masked_failures()


def test_shell_script_failure_before_any_rank_registers_is_blamed_on_killed_srun_task(tmp_path: Path) -> None:
    raise_error(tmp_path, 0, "EOFError", 10.0)
    srun_logs(tmp_path, "error: n1: task 1: Killed", "error: n0: task 0: Exited with exit code 1")
    assert command_in(tmp_path, "bash job.sh")._diagnose_failures(137)[0].node == "n1"


def test_srun_task_exit_messages_are_parsed_incrementally_from_log(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = SrunLog(path)
    assert not log.read_new_exits()
    path.write_text("50%\rsrun: error: gpu-1: tasks 8-9,12: Segmentation fault (core")
    assert not log.read_new_exits()
    with path.open("a") as file:
        file.write(" dumped)\n")
    exits = [(task, task_exit.node, task_exit.status) for task, task_exit in log.read_new_exits()]
    assert exits == [(task, "gpu-1", -signal.SIGSEGV) for task in (8, 9, 12)]
    assert not log.read_new_exits()


@pytest.mark.parametrize(("copied", "expected"), [(False, "n1"), (True, "gpu7")])
def test_node_name_uses_hostname_if_slurmd_nodename_was_inherited_from_another_node(
    monkeypatch: pytest.MonkeyPatch, copied: bool, expected: str
) -> None:
    monkeypatch.setenv("SLURMD_NODENAME", "n0" if copied else "n1")
    monkeypatch.setattr(rank_records.os, "uname", lambda: SimpleNamespace(nodename="gpu7.cluster"))
    assert rank_records.node_name({"TFT_JOB": "1", "TFT_HOST": "n0", LAUNCHER_HOSTNAME: "gpu6.cluster"}) == expected


# -- Survivors of a dead rank --------------------------------------------------------------------


@pytest.mark.parametrize("case", ["idle", "working", "stop signal", "independent"])
def test_ranks_surviving_remote_task_exit_count_as_stalled_unless_active_signaled_or_independent(
    folder: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    for name, seconds in {"SRUN_POLL_INTERVAL_SECONDS": 0.01, "STALL_TIMEOUT_SECONDS": 0.05}.items():
        monkeypatch.setattr(command_process, name, seconds)
    if case == "working":
        monkeypatch.setattr(command_process, "SURVIVOR_WATCH_SECONDS", 0.5)
        monkeypatch.setattr(command_process.stall_detector, "activity_fingerprint", lambda _: time.monotonic())
    if case == "stop signal":
        (folder / "n1.101.10.signal").write_text(json.dumps({"number": signal.SIGUSR1, "t": time.time()}))
    if case == "independent":
        for rank in (0, 1):
            register(folder, rank, world_size=1)
    srun_logs(folder, "error: n1: task 1: Exited with exit code 99")
    assert command_in(folder)._wait_for_survivor_stall(threading.Event()) is (case == "idle")


# -- The node watcher ----------------------------------------------------------------------------


@pytest.fixture
def rank(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A remote rank without a diagnostics socket, like one that holds the GIL, and its watcher."""
    script = (
        "import faulthandler, sys, time\nfaulthandler.register(3, open(sys.argv[1], 'a'))\nprint()\ntime.sleep(600)"
    )
    words = [sys.executable, "-u", "-c", script, str(tmp_path / "stacks.1.txt")]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            node = register(tmp_path, 1, process.pid)
            rank_records.start_node_watcher(str(node))
            assert wait_until((node / node_watcher.STARTED_MARKER).exists, 60)
            yield process
        finally:
            process.kill()


def test_node_watcher_reports_stack_of_remote_rank_and_delivers_sigterm(
    tmp_path: Path, rank: subprocess.Popen[bytes]
) -> None:
    command = command_in(tmp_path)
    first, second = (command.inspect_ranks() for _ in range(2))
    assert [(rank_report.rank, rank_report.node, str(rank_report.line)) for rank_report in first] == [
        (1, "n1", "<string>:4")
    ]
    assert command_process.stall_detector.activity_fingerprint(
        first
    ) == command_process.stall_detector.activity_fingerprint(second)

    command.leave()
    assert rank.wait(30) == -signal.SIGTERM
    assert wait_until((tmp_path / "nodes" / "n1" / f"{rank.pid}.ended").exists, 30)
    assert not command.inspect_ranks(with_stacks=False)


def test_profile_of_remote_rank_is_moved_to_its_path_or_its_problem_is_returned(tmp_path, monkeypatch):
    node = register(tmp_path, 1)
    responses = [{"problem": ""}, {"problem": "no trace"}, {"problem": None}, None]
    monkeypatch.setattr(node_watcher, "send_request", lambda *request: responses.pop(0))
    node_watcher.profile_file(node, 1).write_text("trace")
    nodes, path = RemoteNodes(tmp_path), tmp_path / "profile.json"

    assert nodes.profile(0, 0.1, str(path)) is None
    results = [nodes.profile(1, 0.1, str(path)) for _ in range(4)]
    assert results == ["", "no trace", None, "rank 1 wrote no profile: n1 did not respond"]
    assert path.read_text() == "trace"


def test_remote_ranks_without_node_watcher_count_as_active_in_stall_detection(folder: Path) -> None:
    command = command_in(folder)
    assert [command.inspect_ranks()[0].busy_polls for _ in range(2)] == [1, 2]


def test_ranks_are_reported_as_unresponsive_if_their_node_watcher_does_not_respond(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_nodes, "RESPONSE_TIMEOUT_SECONDS", 0.1)
    node = register(tmp_path, 1)
    (node / node_watcher.STARTED_MARKER).touch()
    (report,) = RemoteNodes(tmp_path).inspect((), with_stacks=True, is_last=False)
    assert [(rank_report.rank, rank_report.node, rank_report.trouble) for rank_report in report.ranks] == [
        (1, "n1", UNRESPONSIVE)
    ]
    assert not [*node.glob("request-*")]
