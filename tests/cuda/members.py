"""Replica groups of one rank and without a model, whose `GroupNetwork` runs on the real NCCL.

Usage: ``python -m tests.cuda.members POINT [FAULT:PLACE …]``. For each fault, a third member joins two healthy ones at
``PLACE`` in the quorum, and fails at ``POINT``. The healthy ones then continue alone, and each prints an `Outcome`.

``python -m tests.cuda.members waves`` heals three members from a fourth, and prints whether each has the exact bytes.
``python -m tests.cuda.members gather`` prints how many sockets the all-gather of DiLoCo's 8-bit sums opens.
"""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import json
import multiprocessing
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from multiprocessing.connection import wait
from typing import TypedDict
from unittest import mock

import psutil
import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import AllgatherOptions
from torchft.process_group import reconfigure_with_store

from launcher.common.network import free_port
from launcher.common.parent import die_with_parent
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.transport import Transport
from launcher.common.system import wait_until
from launcher.data.step_layout import plan_layout
from launcher.train.exchange import nccl
from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.exchange.group_network import GroupNetwork
from launcher.train.exchange.rendezvous import inet_sockets, open_sockets
from launcher.train.exchange.state_copy import StateCopy
from launcher.train.gate.patches import protect_gloo, protect_rendezvous
from launcher.train.gate.process import Gate
from launcher.train.membership.heal import plan_waves
from launcher.train.runtime.recorder import Recorder
from tests.support.gates import KEY, ThreadGate
from tests.support.packet_loss import lose_power

TIMEOUT = timedelta(seconds=20)
#: The limit for anything that the test itself waits for.
PATIENCE_SECONDS = 120
#: A member waits this long before it fails, so that the others reach their wait.
FAULT_DELAY_SECONDS = 1.0
GPU = torch.device("cuda", 2)
#: The method at whose start a member fails. The point "initialization" is inside NCCL.
POINTS = {
    "rendezvous": (nccl.SafeNcclGroup, "create_backend"),
    "first-send": (dist.ProcessGroup, "alltoall_base"),
    "first-allreduce": (dist.ProcessGroup, "allreduce"),
    "step": (TreeAllReduce, "_reduce_piece"),
    "heal": (StateCopy, "_start_message"),
}


class Outcome(TypedDict):
    fault: str
    error: str
    blocked_seconds: float
    """The time from the fault until the member had its error and an idle GPU."""
    transport: str
    fallback_reason: str
    growth: dict[str, int]
    """The resources that the member has gained since before the first fault."""


class Member:
    def __init__(self, store_port: int, point: str = "", gate_class: type[Gate] = Gate) -> None:
        die_with_parent()
        protect_gloo()
        protect_rendezvous(gate_class(KEY))
        os.environ["NCCL_HOSTID"] = f"node-{os.getpid()}"
        self._store_port = store_port
        dist.init_process_group("gloo", rank=0, world_size=1, store=dist.HashStore())
        torch.cuda.set_device(GPU)
        nccl.set_connect_timeout(TIMEOUT)
        self.peers = WatchedGlooGroup(TIMEOUT)
        recorder = Recorder(None, replica=0, rank=0, attempt=1)
        settings = RankSettings(fastest_transport="OVERLAP")
        self.network = GroupNetwork("auto", self.peers, GPU, TIMEOUT, recorder, settings, compute=lambda: None)
        if point == "first-allreduce":
            self.network.allreduce_bytes = [64, 1 << 20]
        self._totals = [torch.zeros(4096, device=GPU) for _ in range(10)]
        self.network.warm_up(self._totals, groups=2)

    def join(self, quorum: str, index: int, size: int) -> None:
        """Connect gloo. The parent's store distributes the handles, as the lighthouse does."""
        address = f"127.0.0.1:{self._store_port}/{quorum}"
        reconfigure_with_store(self.peers, address, index, size, timedelta(seconds=PATIENCE_SECONDS))

    def heal_and_step(self) -> None:
        network = self.network
        size = self.peers.num_members
        network.copy_chunks(network.plan_copy({size - 1: 0}), [[each.view(torch.uint8)] for each in self._totals])
        network.start_step(plan_layout(size, size), self.peers.member_index, self._totals)
        for bucket, total in enumerate(self._totals):
            network.send(bucket, total)
        network.finish()
        self.barrier()

    def barrier(self) -> None:
        self.peers.allreduce_max(torch.zeros(1), timedelta(seconds=PATIENCE_SECONDS))

    def train_in(self, quorum: str, index: int, size: int) -> None:
        self.join(quorum, index, size)
        self.network.negotiate()
        self.heal_and_step()


def measure_resources() -> dict[str, int]:
    process = psutil.Process()
    stubs = ctypes.CDLL(None)
    return {
        "threads": process.num_threads(),
        "descriptors": process.num_fds(),
        "host_mib": process.memory_info().rss >> 20,
        "gpu_bytes": ctypes.c_long.in_dll(stubs, "stub_nccl_device_bytes").value + torch.cuda.memory_allocated(),
        "pinned_bytes": ctypes.c_long.in_dll(stubs, "stub_nccl_host_bytes").value,
    }


def report(result: object) -> None:
    os.write(sys.stdout.fileno(), f"\nresult: {json.dumps(result)}\n".encode())


class Fault:
    """A kill, a power loss, or a broken link, which ends only NCCL's connections."""

    def __init__(self, point: str, name: str, number: int) -> None:
        self.point = point
        self.name = name
        self.kind, _, place = name.partition(":")
        self.place = int(place)
        self.quorum = str(number)
        self.is_due = multiprocessing.Event()
        self.time = multiprocessing.RawValue("d", 0.0)

    def suffer(self, store_port: int) -> None:
        """Run the member that fails."""
        die_with_parent()
        self.is_due.wait(10 * PATIENCE_SECONDS)
        member = Member(store_port, self.point, ThreadGate if self.kind == "power" else Gate)
        member.join(self.quorum, self.place, 3)
        inject = partial(self._inject, open_sockets())
        is_after_connection = self.point in ("step", "heal")
        if is_after_connection:
            member.network.negotiate()
        if self.point == "initialization":
            call_during_initialization(inject)
        else:
            call_before(*POINTS[self.point], inject)
        catch_error(member.heal_and_step if is_after_connection else member.network.negotiate)
        member.peers.abort()
        member.train_in(f"after-{self.quorum}", 2, 3)
        time.sleep(PATIENCE_SECONDS)

    def _inject(self, gloo_sockets: dict[str, int]) -> None:
        time.sleep(FAULT_DELAY_SECONDS)
        self.time.value = time.monotonic()
        if self.kind == "link":
            for connection in inet_sockets(excluded=gloo_sockets):
                catch_error(partial(connection.shutdown, socket.SHUT_RDWR))
        elif self.kind == "power":
            lose_power()
        else:
            os.kill(os.getpid(), signal.SIGKILL)


def call_before(owner: type, name: str, inject: Callable[[], None]) -> None:
    """Run ``inject`` before the next call of a method, other than on gloo's group."""
    original = getattr(owner, name)

    def inject_and_call(target: object, *arguments: object) -> object:
        is_gloo = type(target) is dist.ProcessGroup and target.name() == "gloo"
        if not is_gloo:
            setattr(owner, name, original)
            inject()
        return original(target, *arguments)

    setattr(owner, name, inject_and_call)


def call_during_initialization(inject: Callable[[], None]) -> None:
    """Run ``inject`` when NCCL reads its topology, which is between two all-gathers of its initialization."""
    folder = tempfile.TemporaryDirectory()
    pipe = f"{folder.name}/topology"
    os.mkfifo(pipe)
    os.environ["NCCL_TOPO_FILE"] = pipe

    def wait_for_reader() -> None:
        with open(pipe, "w"):
            folder.cleanup()
            inject()

    threading.Thread(target=wait_for_reader, daemon=True).start()


def catch_error(work: Callable[[], object]) -> str | None:
    try:
        work()
    except Exception as error:
        return " ".join(str(error).split())
    return None


def survive(faults: Sequence[Fault], index: int, store_port: int) -> None:
    """Run one of the two healthy members."""
    member = Member(store_port, faults[0].point)
    member.train_in("start", index, 2)
    initial = measure_resources()
    for fault in faults:
        faulthandler.dump_traceback_later(PATIENCE_SECONDS, exit=True)
        fault.is_due.set()
        error = catch_error(partial(member.train_in, fault.quorum, index + (index >= fault.place), 3))
        torch.cuda.synchronize()
        blocked_seconds = time.monotonic() - fault.time.value
        assert error is not None
        member.peers.abort()  # The failed commit does this.
        member.train_in(f"after-{fault.quorum}", index, 3 if fault.kind == "link" else 2)

        faulthandler.cancel_dump_traceback_later()
        if fault is faults[-1] and fault.kind != "link":  # An abandoned thread may last until its timeout.
            wait_until(lambda: measure_resources()["threads"] <= initial["threads"], 2 * TIMEOUT.total_seconds())
        report(
            Outcome(
                fault=fault.name,
                error=error[:200],
                blocked_seconds=round(blocked_seconds, 1),
                transport=Transport(member.network.agreement.transport).name,
                fallback_reason=member.network._fallback_reason,
                growth={name: value - initial[name] for name, value in measure_resources().items()},
            )
        )
    member.join("end", index, 2)  # An earlier exit would abort the other member's connection.


def heal_in_waves(index: int, store_port: int) -> None:
    member = Member(store_port)
    member.join("waves", index, 4)
    member.network.negotiate()
    expected = torch.rand(9_000_003, generator=torch.Generator().manual_seed(0))  # This fills two messages.
    state = (expected if index == 2 else torch.zeros_like(expected)).to(GPU)
    for sources in plan_waves({0: 2, 1: 2, 3: 2}):
        copy = member.network.plan_copy(sources)
        assert not copy.over_tcp
        copy.transfer(copy.split([state]))
    report(torch.equal(state.cpu(), expected))
    member.join("end", index, 4)


def gather_quantized_sums(index: int, store_port: int) -> None:
    member = Member(store_port)
    member.join("gather", index, 3)
    member.network.negotiate()
    sockets = open_sockets()
    rows = torch.zeros(3, 1 << 16, dtype=torch.uint8, device=GPU)
    member.network.nccl.allgather_into_tensor_coalesced([rows], [rows[:1].clone()], AllgatherOptions()).wait()
    assert member.network.nccl.errored() is None
    report(len(open_sockets().keys() - sockets.keys()))
    member.barrier()  # The next quorum opens sockets.
    member.join("end", index, 3)


def run_members(healthy: Sequence[Callable[[int], None]], failing: Sequence[Callable[[int], None]] = ()) -> None:
    """Fork the members, and raise as soon as a healthy one fails."""
    port = free_port()
    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=each, args=[port]) for each in (*healthy, *failing)]
    for process in processes:
        process.start()
    try:
        _store = dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False)
        running = processes[: len(healthy)]
        while running:
            assert wait([each.sentinel for each in running], 10 * PATIENCE_SECONDS)
            running = [each for each in running if each.is_alive()]
            codes = [each.exitcode for each in processes[: len(healthy)]]
            assert not any(codes), f"the healthy members exited with {codes}"
    finally:
        for process in processes:
            process.kill()


def main(point: str, *names: str) -> None:
    faulthandler.enable()
    gc.disable()  # A full collection is rare in a rank.
    mock.patch("socket.gethostname", return_value="127.0.0.1").start()
    if point == "waves":
        run_members([partial(heal_in_waves, index) for index in range(4)])
        return
    if point == "gather":
        run_members([partial(gather_quantized_sums, index) for index in range(3)])
        return
    faults = [Fault(point, name, number) for number, name in enumerate(names)]
    run_members([partial(survive, faults, index) for index in range(2)], [fault.suffer for fault in faults])


if __name__ == "__main__":
    main(*sys.argv[1:])
