"""Why a rank has failed, from what it leaves behind."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from launcher.common.exit_causes import Cause
from launcher.recovery.failures import Failure, diagnose_rank_failure, read_last_error, unwrap_exit_code

TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 4, in <module>\n    raise error\n'
#: What torchrun adds at the end of the same log.
TORCHRUN = """\
E1222 23:10:01.1 21 site-packages/torch/distributed/elastic/multiprocessing/api.py:1020] failed (exitcode: 1) \
local_rank: 0 (pid: 7) of binary: python
Traceback (most recent call last):
  File "/env/bin/torchrun", line 7, in <module>
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
============================================================
"""


def failure(folder: Path, said: str, code: int) -> Failure:
    log = folder / "0.log"
    log.write_text(said)
    return diagnose_rank_failure(log, 7, code, "", kills_before=0)


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ("loss: 2\nno data\n", "no data"),
        (
            f"{TRACEBACK}ValueError: batch size 0\n\nFor a complete stack trace, set FULL=1.\n",
            "ValueError: batch size 0",
        ),
        (f"[rank1]: {TRACEBACK}[rank1]: torch.OutOfMemoryError: no\nbye", "torch.OutOfMemoryError: no"),
        (f"{TRACEBACK}\x1b[1;31mKeyError\x1b[0m: \x1b[3m'lr'\x1b[0m\nbye", "KeyError: 'lr'"),
        (f"{TRACEBACK}ValueError: x\n{TORCHRUN}", "ValueError: x"),
        (TRACEBACK + "ValueError: tried again\n" + 50 * "trains\n" + "stopped\n", "stopped"),
        ("Error executing job with overrides: ['batch=0']\n", "Error executing job with overrides: ['batch=0']"),
        ("", ""),
    ],
)
def test_the_reason_is_the_exception_or_else_the_last_line(tmp_path: Path, said: str, reason: str) -> None:
    log = tmp_path / "0.log"
    log.write_text(said)
    assert read_last_error(log) == reason


@pytest.mark.parametrize(
    ("said", "code", "status"),
    [
        ({"pid": 6, "child": -9}, 1, -9),  # `accelerate launch`, whose script was killed
        ({"pid": 7, "child": -9}, 1, 1),  # the rank itself, which has run a program
        ({"pid": 6, "child": 3}, 1, 1),
        (None, 137, -9),  # as a shell says it
        (None, 247, -9),  # as DeepSpeed
        ("E1 api.py:9] failed (exitcode: -11) local_rank: 1 (pid: 5) of binary: python", 1, -11),
        (None, 255, 255),
        (None, 1, 1),
    ],
)
def test_who_has_started_a_rank_does_not_hide_what_has_killed_it(
    said: dict[str, int] | str | None, code: int, status: int, tmp_path: Path
) -> None:
    error = tmp_path / "0.error"
    if isinstance(said, str):
        (tmp_path / "0.log").write_text(said)
    elif said:
        error.write_text(json.dumps({"message": "CalledProcessError", **said}))
    assert unwrap_exit_code(error, 7, code) == status


def test_a_script_that_refuses_its_arguments_is_no_crash(tmp_path: Path) -> None:
    refuses = failure(tmp_path, "usage: train.py [--lr LR]\ntrain.py: error: unrecognized arguments: --learn\n", 2)
    assert refuses.ending.cause is Cause.ARGUMENTS
    assert refuses.reason.endswith("exited with code 2: train.py: error: unrecognized arguments: --learn")
    not_there = failure(
        tmp_path, "python: can't open file '/home/me/train.py': [Errno 2] No such file or directory\n", 2
    )
    assert not_there.ending.cause is Cause.CRASH, "the file system of this node may be away"


@pytest.mark.parametrize(
    ("said", "code"),
    [
        ("WARNING: x\nFATAL:   could not open image /x.sif: image format not recognized", 255),
        ("slurmstepd: error: pyxis: failed to import docker image: nowhere/pytorch", 1),
        ("slurmstepd: error: pyxis: source path does not exist: /dat", 1),
        ("train.sh: line 1: torchrun: command not found", 127),
    ],
)
def test_an_image_that_does_not_start_is_not_tried_again_and_again(tmp_path: Path, said: str, code: int) -> None:
    assert failure(tmp_path, f"{said}\n", code).ending.cause is Cause.ENVIRONMENT


@pytest.mark.parametrize(("number", "is_mistake"), [(signal.SIGSEGV, True), (signal.SIGKILL, False)])
def test_a_segfault_comes_from_the_program(tmp_path: Path, number: signal.Signals, is_mistake: bool) -> None:
    assert failure(tmp_path, "", -number).ending.is_mistake is is_mistake


def test_a_signal_without_a_name_is_reported_by_its_number(tmp_path: Path) -> None:
    number = signal.SIGRTMIN + 1
    assert failure(tmp_path, "", -number).reason == f"rank 0 (pid 7) was killed by signal {number}"
