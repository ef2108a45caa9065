"""Tests of `launcher/train/exchange/nccl.py`."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from datetime import timedelta
from queue import Empty, SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed import AllreduceOptions, BarrierOptions
from torchft.futures import context_timeout, stream_timeout
from torchft.process_group import ProcessGroupNCCL

from launcher.train.exchange import nccl

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def test_lost_groups_take_no_other_with_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """If torch handled the errors of NCCL, it would end this process."""
    monkeypatch.setattr(nccl, "SafeNcclGroup", repr)  # it needs torch's build for CUDA
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3")  # as torchtitan sets it
    monkeypatch.setenv("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", "")
    assert nccl.create_group(timedelta(seconds=1)) == repr(timedelta(seconds=1))
    assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"


def test_groups_over_nccl_have_no_watchdog(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would complete the same operations as the training thread. torch asks the environment when it makes the
    group."""
    said = []

    def connect(self: Any, store: Any, rank: int, world: int) -> None:
        said.append(os.environ[nccl.BLOCKING_WAIT_VARIABLE])
        if store == "lost":
            raise RuntimeError("no route to host")

    monkeypatch.setattr(ProcessGroupNCCL, "_create_pg", connect)
    monkeypatch.setenv(nccl.BLOCKING_WAIT_VARIABLE, "0")
    group = nccl.SafeNcclGroup.__new__(nccl.SafeNcclGroup)
    for store in ("there", "lost"):
        with suppress(RuntimeError):
            group._create_pg(store, 0, 2)
        assert os.environ[nccl.BLOCKING_WAIT_VARIABLE] == "0", "FSDP's groups keep theirs"
    assert said == ["1", "1"]


@pytest.mark.parametrize(("opts", "waits"), [(AllreduceOptions(), ["stream"]), (BarrierOptions(), ["stream", "host"])])
def test_who_waits_for_nccl_holds_up_the_stream_only(
    opts: Any, waits: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a group without a watchdog, torch's own `wait` would hold up the host until the GPU is done."""
    did = []
    work = SimpleNamespace(block_current_stream=lambda: did.append("stream"))
    stream = SimpleNamespace(synchronize=lambda: did.append("host"))
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda: stream)
    group = nccl.SafeNcclGroup.__new__(nccl.SafeNcclGroup)
    group._use_abort, group._timeout = False, timedelta(seconds=30)
    assert group._wrap_work(work, opts).wait()
    assert did == waits


def test_a_timer_of_an_earlier_quorum_ends_nothing() -> None:
    """torchft leaves one behind after each failure."""
    is_left = threading.Event()
    with suppress(OSError), context_timeout(is_left.set, timedelta(seconds=0.01)):
        raise OSError
    assert is_left.wait(10), "torchft ends its timers now"

    ended = []
    group = nccl.SafeNcclGroup.__new__(nccl.SafeNcclGroup)
    group._generation = 1
    group.abort = lambda errored=True: ended.append(group._generation)

    timer = group._abort_handle()
    timer.abort()
    group._generation = 2
    timer.abort()
    assert ended == [1]


def test_nccl_ends_no_connection_while_it_puts_an_operation_into_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both would complete the same job of NCCL, and free it twice. A launch that hangs is ended anyway."""
    did: SimpleQueue[str] = SimpleQueue()
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 29, 7))
    monkeypatch.setattr(ProcessGroupNCCL, "abort", lambda group, errored: did.put("ended"))
    monkeypatch.setenv("TORCH_NCCL_NONBLOCKING_TIMEOUT", "30")  # or torchft sets it, and warns
    monkeypatch.setattr(nccl, "LAUNCH_TIMEOUT_SECONDS", 30.0)
    group = nccl.SafeNcclGroup(timedelta(seconds=30))

    with group._run_context():
        group.abort_in_background()
        with pytest.raises(Empty):
            did.get(timeout=0.1)
        did.put("launched")
    assert [did.get(timeout=10) for _ in range(2)] == ["launched", "ended"]

    monkeypatch.setattr(nccl, "LAUNCH_TIMEOUT_SECONDS", 0.1)
    with group._run_context():
        group.abort_in_background()
        assert did.get(timeout=10) == "ended", "it hangs"


def test_a_sum_over_nccl_may_take_longer_than_to_connect() -> None:
    group = nccl.SafeNcclGroup.__new__(nccl.SafeNcclGroup)
    group._use_abort, group._timeout = True, timedelta(seconds=30)
    assert group._wrap_work(None, None)._timeout == timedelta(seconds=30)
    group.collective_timeout = timedelta(seconds=260)
    assert group._wrap_work(None, None)._timeout == timedelta(seconds=260)


def test_nor_do_the_sums_of_all_weights_fill_the_queue_of_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """LocalSGD sums each weight by itself. Llama 3.1 8B has 291."""
    queued = [0]

    def put(*_: Any) -> Any:
        queued[-1] += 1
        return SimpleNamespace(wait=lambda patience: queued.append(0))

    monkeypatch.setattr(ProcessGroupNCCL, "allreduce", put)
    group = nccl.SafeNcclGroup.__new__(nccl.SafeNcclGroup)
    group._timeout = timedelta(seconds=30)
    for _ in range(291):
        group.allreduce([], None)
    assert sum(queued) == 291
    assert max(queued) * 10 < 1000


def test_timers_of_torchft_use_the_gpu_of_their_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each rank would take half a GB of GPU 0."""
    done: SimpleQueue[tuple[str, int]] = SimpleQueue()

    class Event:
        def record(self) -> None: ...

        def query(self) -> bool:
            done.put(("asks the GPU", threading.get_ident()))
            return True

    def use(index: int) -> None:
        done.put((f"uses GPU {index}", threading.get_ident()))

    monkeypatch.setattr(torch, "Event", Event)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 5)
    monkeypatch.setattr(torch.accelerator, "set_device_index", use)

    stream_timeout(lambda: None, timedelta(0))
    what, thread = done.get(timeout=10)
    assert what == "asks the GPU", "upstream does this by itself now"

    nccl.set_timer_thread_device()
    assert done.get(timeout=10) == ("uses GPU 5", thread)
