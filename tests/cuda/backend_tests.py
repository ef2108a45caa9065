"""Tests of the kit's use of torch's NCCL backend. `test_backend.py` runs them in a process with the stub libraries."""

from __future__ import annotations

import ctypes
import os
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torchft

from launcher.common.protocol.torchft_adapter import Place
from launcher.node.hangs.blamed_rank import NCCL_SUFFIX
from launcher.node.hangs.rank_stacks import RankProcess, fetch_collectives, temporary_socket_dir
from launcher.train.exchange import nccl
from launcher.train.exchange.nccl_connection import LAUNCH_TIMEOUT_SECONDS
from launcher.train.runtime.debug_server import serve_debug_requests
from tests.cuda.peers import connect
from tests.support.waiting import eventually

pytestmark = pytest.mark.filterwarnings("default")

STUBS = ctypes.CDLL(None)
ABORT_COUNT = ctypes.c_int.in_dll(STUBS, "stub_abort_count")
LATEST_DEVICE = ctypes.c_int.in_dll(STUBS, "stub_latest_device")
ABORT_SECONDS = ctypes.c_double.in_dll(STUBS, "stub_abort_seconds")
CONNECT_SECONDS = ctypes.c_double.in_dll(STUBS, "stub_connect_seconds")
TIMEOUT = timedelta(seconds=3)
GPU = 2


@pytest.fixture(scope="module", autouse=True)
def rank() -> Iterator[RankProcess]:
    """Set this process up like a rank."""
    os.environ["LOCAL_RANK"] = str(GPU)
    torch.cuda.set_device(GPU)
    nccl.set_connect_timeout(TIMEOUT)
    with temporary_socket_dir() as folder, serve_debug_requests({"TFT_SOCKETS": str(folder), "RANK": "0"}):
        yield RankProcess(rank=0, pid=os.getpid(), gpu=GPU, socket=folder / "0", stack_dump_path=Path(os.devnull))


@pytest.fixture
def group() -> Iterator[nccl.SafeNcclGroup]:
    group = nccl.create_group(TIMEOUT)
    yield group
    group.abort()


def assert_works(group: nccl.SafeNcclGroup) -> None:
    group.allreduce([torch.zeros(8, device="cuda")], dist.AllreduceOptions()).wait()
    assert group.errored() is None


def test_group_of_script_needs_no_timeout_and_connects_on_current_gpu_whatever_its_global_rank() -> None:
    group = nccl.SafeNcclGroup()
    group.set_rank_info("replica", 0, 1, global_rank=GPU + 1)
    connect(group)
    assert LATEST_DEVICE.value == GPU
    assert_works(group)
    group.abort()


def test_upstream_group_still_ignores_current_gpu_with_rewritten_backend() -> None:
    group = torchft.ProcessGroupNCCL(TIMEOUT)
    if nccl.has_rewritten_backend():
        with pytest.raises(RuntimeError, match="bound to device cuda:0"):
            connect(group)
    else:
        connect(group)
        assert LATEST_DEVICE.value == GPU
    group.abort()


def test_concurrent_slow_aborts_free_communicator_once_and_spare_next_connection(
    group: nccl.SafeNcclGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect(group)
    monkeypatch.setattr(ABORT_SECONDS, "value", 3 * LAUNCH_TIMEOUT_SECONDS)
    ABORT_COUNT.value = 0
    group.abort_in_background()
    group.abort_in_background()
    connect(group)
    assert_works(group)
    assert ABORT_COUNT.value == 1


def test_stalled_connection_times_out_and_next_one_works(group: nccl.SafeNcclGroup) -> None:
    def connect_and_sum() -> None:
        connect(group)
        assert_works(group)

    started = time.monotonic()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CONNECT_SECONDS, "value", 30)
        with pytest.raises(RuntimeError, match=r"(?i)timeout|timed out"):
            connect_and_sum()
    assert time.monotonic() - started < 20
    connect_and_sum()


def test_connection_timeout_does_not_limit_collectives(group: nccl.SafeNcclGroup) -> None:
    """A transfer may wait much longer for a group with more micro-batches."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    group.connect(Place(f"127.0.0.1:{store.port}/quorum", 0, 2), [], has_lost_member=lambda: False)
    backend = group.parent._get_backend(torch.device("cuda"))
    assert backend.options._timeout == dist.ProcessGroupNCCL.Options()._timeout


@pytest.mark.parametrize(("backend", "device"), [("gloo", "cpu"), ("nccl", "cuda")])
def test_launcher_receives_each_finished_collective_once(rank: RankProcess, backend: str, device: str) -> None:
    def count_finished() -> int:
        calls = fetch_collectives(rank) or []
        return sum(call.done for call in calls if call.group.endswith(NCCL_SUFFIX) == (backend == "nccl"))

    dist.init_process_group(backend, rank=0, world_size=1, store=dist.HashStore())
    try:
        for _ in range(5):
            dist.all_reduce(torch.zeros(3, device=device))
        eventually(lambda: count_finished() >= 5, 5, "the collectives finish")
        assert count_finished() == 5
    finally:
        dist.destroy_process_group()
