"""Why a rank has failed, as fields."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from itertools import islice

import pytest

from launcher.common.exit_causes import Cause, ExitInfo, RankExit
from launcher.train.failure import classify_error, exception_chain


def ending(do: Callable[[], object]) -> ExitInfo:
    try:
        do()
    except BaseException as error:
        return classify_error(error)
    raise AssertionError("nothing was raised")


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (ValueError("timed out"), Cause.CRASH),
        (RuntimeError("the training diverges, unfit node, stopped by me"), Cause.CRASH),
        (MemoryError(), Cause.OUT_OF_MEMORY),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), Cause.OUT_OF_MEMORY),
    ],
)
def test_a_type_says_the_cause(error: Exception, cause: Cause) -> None:
    def fail() -> None:
        raise KeyError("x") from error

    assert ending(fail).cause is cause


def test_a_cyclic_exception_chain_lists_each_error_once() -> None:
    """``raise wrapper.__cause__ from wrapper`` creates such a chain."""
    error, wrapper = ValueError("original"), RuntimeError("wrapper")
    error.__cause__, wrapper.__cause__ = wrapper, error
    assert list(islice(exception_chain(error), 5)) == [error, wrapper]


def test_a_torch_that_cannot_be_imported_is_no_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or each group would start again and again."""

    def fail() -> None:
        raise OSError("libcudnn.so.9: cannot open shared object file")

    monkeypatch.setitem(sys.modules, "torch", None)
    assert ending(fail).cause is Cause.CRASH, "torch is there"
    monkeypatch.delitem(sys.modules, "torch")
    assert ending(fail).cause is Cause.ENVIRONMENT


@pytest.mark.parametrize(
    ("error", "is_mistake"),
    [
        (KeyError("lr"), True),
        (ValueError("batch size 0"), True),
        (FileNotFoundError("data"), False),
        (ConnectionResetError(), False),
        (RuntimeError("CUDA error: device-side assert triggered"), False),
        (RuntimeError("NCCL error in: ProcessGroupNCCL.cpp"), False),
        (RuntimeError("[gloo/transport/tcp/pair.cc:534] Connection closed by peer"), False),
        (MemoryError(), False),
        (KeyboardInterrupt(), False),
    ],
)
def test_an_error_that_another_start_may_not_meet_is_no_mistake(error: BaseException, is_mistake: bool) -> None:
    def fail() -> None:
        raise error

    assert ending(fail).is_mistake is is_mistake


def test_the_same_error_has_the_same_name() -> None:
    code = "import sys; sys.exit('error: no data')"
    assert ending(lambda: exec(code)).error == ending(lambda: exec(code)).error != ""


def test_a_known_cause_is_kept() -> None:
    def fail() -> None:
        raise RankExit("error: the node is broken", Cause.UNFIT_NODE)

    assert ending(fail) == ExitInfo(cause=Cause.UNFIT_NODE, error="UNFIT_NODE")


def test_a_stop_ends_a_process_with_its_line() -> None:
    code = "from launcher.common.exit_causes import *; raise RankExit('error: x', Cause.DIVERGES)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stderr) == (1, "error: x\n")
