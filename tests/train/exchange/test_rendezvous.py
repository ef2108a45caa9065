"""A member that is lost during a rendezvous does not block the others. ``tests/cuda`` repeats this with NCCL."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import threading
import time
import weakref
from datetime import timedelta
from multiprocessing.connection import Connection
from unittest import mock

import psutil
import pytest
from torch.distributed import BarrierOptions, Store
from torchft.process_group import create_store_client, reconfigure_with_store

from launcher.common.system import wait_until
from launcher.train.exchange import gloo
from launcher.train.exchange.peer_watch import PeerWatch
from launcher.train.exchange.rendezvous import POLL_INTERVAL_SECONDS, AbandonableCall, dup_inet_socket
from launcher.train.gate.patches import protect_gloo, protect_rendezvous
from launcher.train.gate.process import Gate
from tests.support.exchange import member_processes, receive_result
from tests.support.gates import KEY, ThreadGate
from tests.support.packet_loss import lose_power
from tests.support.privileges import SOCKET_FILTERS

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

TIMEOUT = timedelta(seconds=60)
MAX_BLOCKED_SECONDS = 10


class Resource:
    """Stands for a process group."""


@pytest.mark.parametrize("seed", range(20))
def test_result_goes_to_caller_or_is_discarded_and_nothing_stays_alive(seed: int) -> None:
    rng = random.Random(seed)
    fails = seed % 4 == 0
    owners: list[str] = []
    alive: weakref.WeakSet[Resource] = weakref.WeakSet()

    def work() -> Resource:
        resource = Resource()
        alive.add(resource)
        time.sleep(POLL_INTERVAL_SECONDS * rng.uniform(0.95, 1.05))  # The caller gives up at about the same time.
        if fails:
            raise ConnectionError
        return resource

    call = AbandonableCall[Resource](discard=lambda _: owners.append("discard"))
    with contextlib.suppress(ConnectionError):
        call.run(work, time.monotonic() + 60, has_lost_member=lambda: True)
        owners.append("caller")
    assert call.finished.wait(60)
    assert len(owners) == (0 if fails else 1)
    assert wait_until(lambda: not alive, 10)


@pytest.mark.parametrize(("is_lost", "seconds", "error"), [(True, 600, ConnectionError), (False, 0, TimeoutError)])
def test_blocked_call_is_abandoned_after_loss_or_deadline(is_lost: bool, seconds: int, error: type[OSError]) -> None:
    release = threading.Event()
    with pytest.raises(error):
        AbandonableCall[bool]().run(lambda: release.wait(30), time.monotonic() + seconds, lambda: is_lost)
    release.set()


def join_and_lose_member(
    pipe: Connection, store: str, rank: int, size: int, point: str, fault: str, victim: int
) -> None:
    """Send the time of the fault or, in the healthy member, the time of the error and then the leaked resources."""

    def fail(*_: object) -> None:
        time.sleep(0.5)  # The other member reaches its wait.
        pipe.send(time.monotonic())
        if fault == "power":
            lose_power()
        os.kill(os.getpid(), signal.SIGKILL)

    class FailingStore(Store):  # type: ignore[misc]
        """Fails after gloo has published its address, and before it connects to the others."""

        def __init__(self, address: str, timeout: timedelta) -> None:
            super().__init__()
            self._store = create_store_client(address, timeout)

        def set(self, key: str, value: bytes) -> None:
            self._store.set(key, value)
            fail()

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    mock.patch("socket.gethostname", return_value="127.0.0.1").start()
    protect_gloo()
    protect_rendezvous(ThreadGate(KEY) if rank == victim else Gate(KEY))
    group = gloo.WatchedGlooGroup(TIMEOUT)
    if rank == victim:
        patches = {
            "store": mock.patch.object(gloo, "create_store_client", fail),
            "gloo": mock.patch.object(gloo, "create_store_client", FailingStore),
            "addresses": mock.patch.object(gloo, "PeerWatch", fail),
            "watch": mock.patch.object(PeerWatch, "connect", fail),
        }
        patches[point].start()

    group.get_reconfigure_handle()  # This starts the member's own store.
    process = psutil.Process()
    threads = process.num_threads()
    descriptors = process.num_fds()
    with contextlib.suppress(RuntimeError, OSError):
        reconfigure_with_store(group, f"{store}/quorum", rank, size, TIMEOUT)
        group.barrier(BarrierOptions()).wait()
    pipe.send(time.monotonic())
    group.abort()

    def leaked() -> tuple[int, int]:
        return process.num_threads() - threads, process.num_fds() - descriptors

    wait_until(lambda: leaked() == (0, 0), 50)
    pipe.send(leaked())


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "point", ["store", *(pytest.param(each, marks=pytest.mark.release) for each in ("gloo", "addresses", "watch"))]
)
@pytest.mark.needs(SOCKET_FILTERS)
def test_member_lost_in_gloo_rendezvous_frees_the_other_and_leaks_nothing(point: str) -> None:
    with contextlib.ExitStack() as stack:
        cases = {
            (fault, victim): stack.enter_context(member_processes(2, join_and_lose_member, point, fault, victim))
            for fault in ("kill", "power")
            for victim in (0, 1)
        }
        for (fault, victim), pipes in cases.items():
            lost_at = receive_result(pipes[victim])
            assert receive_result(pipes[1 - victim]) - lost_at < MAX_BLOCKED_SECONDS, (fault, victim)
            assert receive_result(pipes[1 - victim]) == (0, 0), (fault, victim)


def test_dup_inet_socket_returns_none_and_leaks_nothing_for_non_socket() -> None:
    """Another thread can close a socket and reuse its number for a file."""
    with open(os.devnull) as file:
        before = set(os.listdir("/proc/self/fd"))
        assert dup_inet_socket(file.fileno()) is None
        assert set(os.listdir("/proc/self/fd")) <= before
