"""Ranks on another node of a replica group, with a program that stands in for srun."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from multiprocessing import forkserver
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.exit_causes import Cause, ExitInfo
from launcher.common.system import wait_until
from launcher.node import health_check, ranks, slurm_step
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import Ranks
from launcher.recovery import failures
from launcher.recovery.failures import Failure
from launcher.recovery.hangs.blamed_rank import UNRESPONSIVE, CollectiveCall, RankSnapshot, StackFrame
from launcher.recovery.hangs.rank_stacks import process_state
from launcher.replica_group import all_ranks as parts
from launcher.replica_group import remote_ranks
from launcher.replica_group.all_ranks import poll_failures
from launcher.replica_group.remote_ranks import RemoteRanks
from launcher.tools.doctor import extract_error
from launcher.train import rank
from tests.support.paths import REPOSITORY

CALL = CollectiveCall(group="0", number=7, name="all_reduce")
#: What a node says when the ranks of its first start have ended. It then waits for the next one.
ENDED = r"""echo -e '\x1etft {"number": 1, "answer": null}'; exec cat"""
#: What pyxis says of an image that does not start.
OF_PYXIS = """\
slurmstepd-w1: error: pyxis: child 27036 failed with error code: 1
slurmstepd-w1: error: pyxis: failed to create container filesystem for image: /a.sqsh
"""


@pytest.fixture
def other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], RemoteRanks]]:
    """Ranks on node w1, where srun does what the shell commands say."""
    monkeypatch.setattr(slurm_step, "CLOSE_TIMEOUT_SECONDS", 0.2)  # not all of these end by themselves
    srun = tmp_path / "srun"
    srun.write_text('#!/bin/bash\ncd "$FOLDER"; eval "$DO"\n')
    srun.chmod(0o755)

    def start(do: str) -> RemoteRanks:
        path = f"{tmp_path}:{os.environ['PATH']}"
        env = {"PATH": path, "FOLDER": str(tmp_path), "DO": do, "TFT_EVENTS": "events"}
        first = LaunchSpec(
            entry="x", flags=[], env=env, folder=str(tmp_path), ranks=1, master="h:1", nodes=["w0", "w1"]
        )
        slurm_step.close_all()
        nodes.append(RemoteRanks(first.for_node(1)))
        return nodes[-1]

    nodes: list[RemoteRanks] = []
    yield start
    slurm_step.close_all()


def ended(*parts: RemoteRanks | Broken) -> list[Failure]:
    deadline = time.monotonic() + 20
    while (failures := poll_failures(parts, 0.0)) is None:  # type: ignore[arg-type]
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return failures


class Broken:
    """Ranks of the first node, whose connection to the others has ended."""

    def failures(self, seconds: float = 0.0) -> list[Failure]:
        return [Failure(reason="ConnectionError", t=1.0)]


def test_the_cause_is_told_first_though_it_is_heard_last(
    other: Callable[[str], RemoteRanks], monkeypatch: pytest.MonkeyPatch
) -> None:
    told = '[{"reason": "rank 1 on w1 was killed by SIGKILL", "t": 2, "killed": true, "node": "w1"}]'
    monkeypatch.setattr(parts, "FAILURE_REPORT_TIMEOUT_SECONDS", 20.0)
    part = other(rf"read start; sleep 0.3; echo '{told}' >node-1.json; {ENDED}")
    failures = ended(Broken(), part)
    assert [failure.node for failure in failures] == ["w1", ""]


def test_an_srun_that_waits_for_ever_is_given_up(
    other: Callable[[str], RemoteRanks], monkeypatch: pytest.MonkeyPatch
) -> None:
    part = other("exec sleep 60")
    assert part.failures() is None
    monkeypatch.setattr(remote_ranks, "NODE_START_TIMEOUT_SECONDS", 0.0)
    assert [failure.reason for failure in part.failures() or ()] == ["unfit node: w1 did not start its ranks"]
    remote_ranks.node_failures_path(part._spec).write_text("[]")
    assert part.failures() is None, "it has started them now"


def test_what_pyxis_says_of_an_image_is_told(other: Callable[[str], RemoteRanks]) -> None:
    part = other(f"read start; printf '%s' '{OF_PYXIS}' >&2; exit 1")
    reason = ended(part)[0].reason
    assert reason.endswith(
        "w1 did not start its ranks: pyxis: failed to create container filesystem for image: /a.sqsh"
    )
    assert extract_error(OF_PYXIS).endswith("error: pyxis: failed to create container filesystem for image: /a.sqsh")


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


def test_a_node_that_does_not_start_its_ranks_is_unfit(other: Callable[[str], RemoteRanks]) -> None:
    assert ended(other("exit 1"))[0].ending.cause is Cause.UNFIT_NODE
    assert ended(other("echo [] >node-1.json; exit 137"))[0].reason == "the ranks on w1 were killed"
    assert ended(other(f"read start; echo [] >node-1.json; {ENDED}")) == []

    for why in "Unable to contact slurm controller (connect failure)", "Socket timed out on send/recv operation":
        away = f"srun: error: Unable to confirm allocation for job 7: {why}"
        assert ended(other(f"echo '{away}' >&2; exit 1"))[0].ending.cause is Cause.CRASH


def test_ranks_on_another_node_get_all_that_the_job_has_there(tmp_path: Path) -> None:
    """srun would take these variables for its flags. They may come from a job in which `sbatch` was typed."""
    srun = tmp_path / "srun"
    srun.write_text('#!/bin/bash\nenv >"$FOLDER/env"; head -n 1 >"$FOLDER/words"\n')
    srun.chmod(0o755)

    shares = {
        "SLURM_CPUS_PER_TASK": "1",
        "SLURM_GPUS_PER_TASK": "1",
        "SLURM_TRES_PER_TASK": "cpu=4",
        "SLURM_MEM_PER_NODE": "16384",
    }
    env = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "FOLDER": str(tmp_path),
        "TFT_EVENTS": str(tmp_path / "0.events.jsonl"),
        "SLURM_JOB_ID": "7",
        **shares,
    }
    first = LaunchSpec(entry="x", flags=[], env=env, folder=str(tmp_path), ranks=1, master="h:1", nodes=["w0", "w1"])
    there = RemoteRanks(first.for_node(1))
    assert ended(there)

    handed = (tmp_path / "env").read_text().splitlines()
    assert [line for line in handed if line.startswith("SLURM_")] == ["SLURM_JOB_ID=7"]
    assert json.loads((tmp_path / "words").read_text())["start"]["env"] == shares, "scripts may read them"


def test_ranks_in_an_image_begin_when_all_nodes_have_loaded_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise those of a fast node would give up."""
    env = {"TFT_EVENTS": str(tmp_path / "0.events.jsonl")}
    image = ["--container-image=x"]
    first = LaunchSpec(
        entry="x", flags=[], env=env, folder=str(tmp_path), ranks=1, master="h:1", nodes=["w0", "w1"], image=image
    )
    began: list[int] = []
    began_before: list[int] = []

    def train(here: remote_ranks.NodeAgent, start: LaunchSpec) -> list[Failure]:
        began.append(start.node)
        return []

    def load() -> None:
        """The other node needs longer."""
        time.sleep(0.5)
        began_before.extend(began)
        remote_ranks.node_failures_path(first.for_node(1)).write_text("[]")

    monkeypatch.setattr(remote_ranks.NodeAgent, "_run_ranks", train)
    monkeypatch.setattr(remote_ranks, "send_response", lambda question, found: None)
    slow = threading.Thread(target=load)
    slow.start()
    remote_ranks.NodeAgent()._run_attempt({"start": asdict(first)})
    slow.join()
    assert (began_before, began) == ([], [0])


def test_ranks_are_asked_and_killed_through_srun(other: Callable[[str], RemoteRanks], tmp_path: Path) -> None:
    rank = RankSnapshot(rank=1, node="w1", stack=[StackFrame(file="x.py", line=4, function="f")], calls=[CALL])
    (tmp_path / "answer").write_text(
        json.dumps({"number": 2, "answer": remote_ranks.RANKS_ADAPTER.dump_python([rank], mode="json")})
    )
    there = other(
        rf"read start; read what; echo $what >said; echo hello; echo -e '\x1etft '$(<answer); read kill; {ENDED}"
    )

    assert there.inspect_ranks(is_last=True) == [rank]
    assert json.loads((tmp_path / "said").read_text()) == {
        "do": "look",
        "with_stacks": True,
        "is_last": True,
        "number": 2,
    }

    there.abort()
    there.wait()
    assert there._step.returncode is None, "the next start uses it, too"


def test_a_node_that_does_not_end_its_ranks_is_remembered(
    other: Callable[[str], RemoteRanks], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command may go on without it."""
    monkeypatch.setattr(remote_ranks, "EXIT_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(slurm_step.SlurmStep, "excluded_nodes", set())
    lost = other("exit 1")
    assert ended(lost)
    lost.wait()
    assert not slurm_step.SlurmStep.excluded_nodes, "Slurm knows of it"
    other("exec sleep 60").wait()
    assert slurm_step.SlurmStep.excluded_nodes == {"w1"}


def test_ranks_of_a_node_that_does_not_answer_are_named(
    other: Callable[[str], RemoteRanks], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or those that wait for them would be to blame."""
    monkeypatch.setattr(remote_ranks, "INSPECT_TIMEOUT_SECONDS", 0.1)
    there = other("exec sleep 60")
    assert there.inspect_ranks() == [], "its ranks have not begun"
    remote_ranks.node_failures_path(there._spec).write_text("[]")
    assert [(rank.rank, rank.node, rank.trouble) for rank in there.inspect_ranks()] == [(1, "w1", UNRESPONSIVE)]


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


@pytest.mark.parametrize(
    ("ending", "is_asked"),
    [(ExitInfo(), True), (ExitInfo(cause=Cause.HANG), True), (ExitInfo(cause=Cause.OUT_OF_MEMORY), False)],
)
def test_another_node_tells_what_its_ranks_did_if_one_of_them_may_hang(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: ExitInfo, is_asked: bool
) -> None:
    """A rank on the first node has given up, and here only connections were lost because of that."""
    hangs = RankSnapshot(rank=1, node="w1", calls=[CALL])
    failure = Failure(reason="Connection closed by peer", ending=ending)
    lost = SimpleNamespace(
        fork=int, failures=lambda seconds: [failure], inspect_ranks=lambda is_last: [hangs], abort=int, wait=int
    )
    monkeypatch.setattr(remote_ranks, "create_node_ranks", lambda start: lost)
    monkeypatch.setattr(health_check, "check_node", lambda *details, **more: "")

    env = {"REPLICA_GROUP_ID": "0", "TFT_ATTEMPT": "1", "TFT_EVENTS": str(tmp_path / "events"), "TFT_DEVICE": "cpu"}
    first = LaunchSpec(entry="x", flags=[], env=env, folder=str(tmp_path), ranks=1, master="h:1", nodes=["w0", "w1"])
    there = first.for_node(1)
    assert remote_ranks.NodeAgent()._run_ranks(there) == [failure]
    assert remote_ranks.final_inspection_path(there).exists() == is_asked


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


def test_the_ranks_of_a_node_share_out_its_network_interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank, "interface_address", {"ib0": "10.0.0.1", "ib1": "10.0.1.1"}.get)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    monkeypatch.setenv("TFT_RANK_ADDRESS", "")
    monkeypatch.setenv("TFT_INTERFACES", "ib0,ib1")

    found = []
    for local in range(3):
        monkeypatch.setenv("LOCAL_RANK", str(local))
        rank.select_network_interface()
        found.append((os.environ["GLOO_SOCKET_IFNAME"], os.environ["TFT_RANK_ADDRESS"]))

    assert found == [("ib0", "10.0.0.1"), ("ib1", "10.0.1.1"), ("ib0", "10.0.0.1")]


def test_a_state_travels_over_the_network_of_the_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    """The name of a node may stand for a much slower one."""
    monkeypatch.setattr(rank, "interface_address", {"ib0": "10.0.0.1"}.get)
    monkeypatch.setenv("TFT_INTERFACES", "")
    monkeypatch.setenv("TFT_RANK_ADDRESS", "")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib0,ib1")
    rank.select_network_interface()
    assert os.environ["TFT_RANK_ADDRESS"] == "10.0.0.1"


def test_an_interface_that_the_node_does_not_have_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURMD_NODENAME", "w3")
    monkeypatch.setenv("TFT_INTERFACES", "lo,ib7")
    monkeypatch.setenv("LOCAL_RANK", "1")
    with pytest.raises(SystemExit, match=r"error: w3 has no network interface ib7 .* correct `interfaces`"):
        rank.select_network_interface()
