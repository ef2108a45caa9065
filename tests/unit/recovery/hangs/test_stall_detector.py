"""A command that stands still is noticed, and one that works is not, whatever it does."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.system import wait_until
from launcher.own_command.command_process import CommandProcess
from launcher.recovery.hangs import stall_detector
from launcher.recovery.hangs.blamed_rank import CollectiveCall, RankSnapshot, StackFrame
from launcher.recovery.hangs.rank_stacks import bytes_written

HANGS = RankSnapshot(
    rank=0, calls=[CollectiveCall("0", 7, "all_reduce")], stack=[StackFrame(file="train.py", line=7, function="main")]
)


def looks_until_told(after: Sequence[RankSnapshot], progress: Sequence[int] = (1,), most: int = 40) -> int:
    """At how many looks nothing has been told. The ranks hang, and ``after`` says what the second one does
    meanwhile."""
    over = threading.Event()
    looks = 0
    told: list[int] = []

    def done() -> int:
        nonlocal looks
        looks += 1
        if looks == most:
            over.set()
        return progress[looks % len(progress)]

    def look(with_stacks: bool) -> list[RankSnapshot]:
        assert len(progress) == 1, "who works is not asked"
        return [HANGS, after[looks % len(after)]]

    stall_detector.watch_for_stall(look, done, 0.05, lambda: told.append(looks), over)
    return told[0] if told else most


def test_ranks_that_do_nothing_are_told_once() -> None:
    assert stall_detector.MIN_POLLS < looks_until_told([replace(HANGS, rank=1)]) < 40


@pytest.mark.parametrize(
    "works",
    [
        replace(HANGS, stack=[StackFrame(file="train.py", line=8, function="validate")]),
        replace(HANGS, calls=[CollectiveCall("0", 8, "all_reduce")]),
        replace(HANGS, written=1),
        replace(HANGS, works=1),
    ],
)
def test_one_that_works_is_enough(works: RankSnapshot) -> None:
    assert looks_until_told([HANGS, works]) == 40


def test_what_a_process_writes_is_seen_in_whole_mib(tmp_path: Path) -> None:
    """So neither a line in a log now and then, nor the answers of a rank that hangs, are a sign of life."""
    code = "import sys, time; open('file', 'wb').write(bytes(3 << 20)); print(flush=True); time.sleep(60)"
    with subprocess.Popen([sys.executable, "-c", code], cwd=tmp_path, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert bytes_written(process.pid) >> 20 == 3
        process.kill()
    assert bytes_written(process.pid) == 0


def test_work_of_what_a_rank_has_started_is_a_sign_of_life(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may prepare data, or evaluate the model, while the ranks wait."""
    command = CommandProcess.__new__(CommandProcess)
    with subprocess.Popen(["bash", "-c", "(while :; do :; done) & read; kill $!"], stdin=subprocess.PIPE) as rank:
        monkeypatch.setattr(command, "_live_processes", lambda: [SimpleNamespace(pid=rank.pid)])
        assert wait_until(lambda: command._child_cpu_seconds() > 0.1, 20)
        rank.communicate(b"\n")


def test_output_and_steps_are_a_sign_of_life() -> None:
    assert looks_until_told([HANGS], progress=[1, 2]) == 40
