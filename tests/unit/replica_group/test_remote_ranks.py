"""Ranks on another node of a replica group, with a program that stands in for srun."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.exit_causes import Cause, ExitInfo
from launcher.node import health_check, slurm_step
from launcher.node.launch_spec import LaunchSpec
from launcher.recovery.failures import Failure
from launcher.recovery.hangs.blamed_rank import UNRESPONSIVE, CollectiveCall, RankSnapshot, StackFrame
from launcher.replica_group import all_ranks as parts
from launcher.replica_group import remote_ranks
from launcher.replica_group.all_ranks import poll_failures
from launcher.replica_group.remote_ranks import RemoteRanks
from launcher.tools.doctor import extract_error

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
