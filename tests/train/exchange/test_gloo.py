"""Tests of `launcher/train/exchange/gloo.py`."""

from __future__ import annotations

import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed import AllreduceOptions, TCPStore
from torchft.process_group import ProcessGroupGloo

from launcher.train.exchange import gloo
from launcher.train.exchange.gloo import WatchedGlooGroup
from tests.support.exchange import (
    MESSAGE_TIMEOUT_SECONDS,
    exchange_over,
    join_gloo_group,
    member_processes,
    receive_result,
    reconfigure_options,
)

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


# -- how members meet --------------------------------------------------------------------------------


def tries_to_join(line: Connection, store: str, rank: int, world: int, expected: int, kind: str) -> None:
    pg = (
        WatchedGlooGroup(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS))
        if kind == "ours"
        else ProcessGroupGloo(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS))
    )
    began = time.monotonic()
    try:
        pg.reconfigure(reconfigure_options(pg, rank, expected, store)).wait()
    except Exception:
        line.send(time.monotonic() - began)


@pytest.mark.timeout(120)
def test_a_member_that_is_missing_is_waited_for_shortly() -> None:
    def seconds(kind: str) -> float:
        with member_processes(1, tries_to_join, 2, kind) as (line,):
            return float(receive_result(line))

    with ThreadPoolExecutor() as pool:
        ours, upstream = pool.map(seconds, ["ours", "upstream"])
    assert ours < (gloo.CONNECT_TIMEOUT.total_seconds() + MESSAGE_TIMEOUT_SECONDS) / 2
    assert upstream >= MESSAGE_TIMEOUT_SECONDS, "upstream does this by itself now"


def test_members_that_need_longer_get_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[float] = []

    def never_meet(self: Any, store: Any, rank: int, world: int) -> Any:
        given.append(self._timeout.total_seconds())
        raise TimeoutError

    monkeypatch.setattr(ProcessGroupGloo, "_create_pg", never_meet)
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    members = WatchedGlooGroup(timedelta(seconds=10))

    # Nobody was lost, three times. Then the third member is gone, and one that waited joins.
    for world in (3, 3, 3, 2, 3):
        with pytest.raises(TimeoutError):
            members.reconfigure(reconfigure_options(members, 0, world, f"127.0.0.1:{store.port}"))

    assert given == [4.06, 8.12, 10, 10, 10]

    # All members ask one store for the addresses of all.
    many = WatchedGlooGroup(timedelta(seconds=60))
    with pytest.raises(TimeoutError):
        many.reconfigure(reconfigure_options(many, 0, 512, f"127.0.0.1:{store.port}"))
    assert given[-1] > 14


def test_a_store_whose_owner_has_died_is_not_waited_for() -> None:
    with socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{gone.getsockname()[1]}"  # nobody listens there
        members, began = WatchedGlooGroup(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS)), time.monotonic()
        with pytest.raises(OSError, match="refused"):
            members.reconfigure(reconfigure_options(members, 1, 2, address))
        assert time.monotonic() - began < MESSAGE_TIMEOUT_SECONDS / 2


def sums_late(line: Connection, store: str, rank: int, world: int, late: float) -> None:
    members = join_gloo_group(store, rank, world)
    time.sleep(late * rank)
    value = torch.ones(2)
    began = time.monotonic()
    members.allreduce([value], AllreduceOptions()).wait()
    line.send((time.monotonic() - began, value[0].item()))
    line.recv()


@pytest.mark.timeout(120)
def test_collectives_keep_their_own_time() -> None:
    late = gloo.CONNECT_TIMEOUT.total_seconds() + 1.0  # less than PATIENCE
    with member_processes(2, sums_late, late) as lines:
        found = [receive_result(line) for line in lines]
    assert [value for _, value in found] == [2.0, 2.0]
    assert max(seconds for seconds, _ in found) > late / 2


class OnGpu(torch.Tensor):  # type: ignore[misc]
    """Says that it is on a GPU."""

    device = torch.device("cuda", 5)
    __torch_function__ = torch._C._disabled_torch_function_impl


def test_gloo_gets_nothing_that_is_on_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its threads would take some hundred MB of GPU 0, in every rank."""
    given: list[torch.Tensor] = []

    def double(self: Any, tensors: list[torch.Tensor], opts: Any) -> Any:
        given.extend(tensors)
        tensors[0].mul_(2)
        return gloo.InterruptibleWork(SimpleNamespace(is_completed=lambda: True, wait=lambda: True), threading.Event())

    monkeypatch.setattr(ProcessGroupGloo, "allreduce", double)
    monkeypatch.setattr(torch, "empty_like", lambda like, **_: torch.zeros(like.shape))  # no memory can be pinned here
    total = torch.ones(3).as_subclass(OnGpu)
    work = WatchedGlooGroup(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS)).allreduce([total], AllreduceOptions())
    assert [tensor.device.type for tensor in given] == ["cpu"]
    assert total.tolist() == [1, 1, 1]
    assert work.wait()
    assert total.tolist() == [2, 2, 2]


@pytest.mark.parametrize("works", [True, False])
def test_a_network_is_used_alone_before_the_others_wait(works: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """So they do not wait until libraries and kernels are loaded. If it does not work, the trial with the others
    tells."""
    members = WatchedGlooGroup(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS))
    exchange = exchange_over("tcp", members)
    total = torch.arange(8.0)
    sent: list[int] = []
    usual = members.alltoall_base

    def send(arriving: torch.Tensor, *details: Any) -> Any:
        sent.append(arriving.numel())
        if not works:
            raise RuntimeError("unhandled system error")
        return usual(arriving, *details)

    monkeypatch.setattr(members, "alltoall_base", send)
    exchange.warm_up([total])
    assert sent == ([8, 8] if works else [8])
    assert total.equal(torch.arange(8.0))
    assert members._pg is None, "it is still connected"


def test_duplicating_a_descriptor_that_is_not_a_socket_leaks_nothing() -> None:
    """Another thread can close a socket and reuse its number for a file."""
    with open(os.devnull) as file:
        before = set(os.listdir("/proc/self/fd"))
        assert gloo.dup_inet_socket(file.fileno()) is None
        assert set(os.listdir("/proc/self/fd")) <= before
