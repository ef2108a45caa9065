"""What replica groups send each other: real processes, connected by gloo."""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import sys
import termios
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed import HashStore
from torch.distributed.distributed_c10d import AllToAllOptions
from torchft.process_group import ProcessGroupGloo

from launcher.train import reduction_tree
from launcher.train.exchange import allreduce
from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.float8_blocks import pack, unpack
from launcher.train.weight_hash import weight_hash
from tests.support.exchange import (
    MESSAGE_TIMEOUT_SECONDS,
    exchange_over,
    join_gloo_group,
    member_processes,
    receive_result,
)

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]
#: Elements of the two buckets.
LENGTHS = 70_001, 5
#: Whether the gradients of each step are packed in 8 bits.
STEPS = False, False, True


def values(micro_batch: int, length: int) -> torch.Tensor:
    return torch.randn(length, generator=torch.Generator().manual_seed(100 * micro_batch + length))


def part_of(part: reduction_tree.Subtree, count: int, length: int, *, packs: bool = False) -> torch.Tensor:
    """A part of the tree, by its definition."""
    first, size = part
    if size == 1:
        return pack(values(first, length)) if packs else values(first, length)
    left = part_of(reduction_tree.Subtree(first, size // 2), count, length, packs=packs)
    middle = first + size // 2
    if middle >= count:
        return left
    right = part_of(reduction_tree.Subtree(middle, size // 2), count, length, packs=packs)
    return pack(unpack(left) + unpack(right)) if packs else left + right


def sums(members: Any, rank: int, kind: str, layout: reduction_tree.StepLayout) -> tuple[list[list[str]], list[int]]:
    """The hashes of the totals that a group gets, in several steps, and what it adds to the balance of each."""
    exchange = exchange_over(kind, members)
    found = []
    bit_balances = []
    for packs in STEPS:
        totals = [torch.full((length,), torch.nan) for length in LENGTHS]
        totals = [pack(total) for total in totals] if packs else totals
        exchange.start_step(layout, rank, totals)
        for number, part in enumerate(layout.parts[rank]):
            for bucket, total in enumerate(totals):
                sent = part_of(part, layout.count, LENGTHS[bucket], packs=packs)
                if number == len(layout.parts[rank]) - 1:
                    sent = total.copy_(sent)
                exchange.send(bucket, sent)
        exchange.finish()
        found.append([weight_hash([total]) for total in totals])
        bit_balances.append(int(exchange.checksum))
    return found, bit_balances


@pytest.mark.parametrize("kind", ["tcp", "nccl", "overlapping"])
@pytest.mark.parametrize(("groups", "count"), [(2, 8), (3, 8), (4, 3), (5, 8), (8, 8)])
def test_all_groups_get_the_same_sum(kind: str, groups: int, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of three groups, two have two parts. Some of four or five groups have none."""
    monkeypatch.setattr(allreduce, "TCP_CHUNK_BYTES", 120_000)
    monkeypatch.setattr(allreduce, "MIN_MESSAGE_BYTES", 1)
    store = HashStore()
    layout = reduction_tree.plan_layout(count, groups)

    def take_part(rank: int) -> tuple[list[list[str]], list[int]]:
        made = ProcessGroupGloo(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS))
        made._pg = made._create_pg(store, rank, groups)
        return sums(made, rank, kind, layout)

    whole = reduction_tree.Subtree(0, 1 << (count - 1).bit_length())
    expected = [[weight_hash([part_of(whole, count, length, packs=packs)]) for length in LENGTHS] for packs in STEPS]
    with ThreadPoolExecutor(groups) as pool:
        found, bit_balances = zip(*pool.map(take_part, range(groups)), strict=True)
    assert list(found) == groups * [expected]
    assert [sum(step) % 2**64 for step in zip(*bit_balances, strict=True)] == [0, 0, 0]


@pytest.mark.parametrize("message", [0, 1])
def test_one_wrong_bit_is_seen_by_all(message: int) -> None:
    """In a part that arrives, or in the sum that comes back."""
    store = HashStore()

    def take_part(rank: int) -> int:
        group = ProcessGroupGloo(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS))
        group._pg = group._create_pg(store, rank, 2)
        exchange = exchange_over("nccl", group)
        swap = exchange._all_to_all
        messages: list[torch.Tensor] = []

        def damaged(arriving: torch.Tensor, *details: Any) -> Any:
            """Rank 1 has a bad network card."""
            work = swap(arriving, *details)
            messages.append(arriving)
            if rank == 1 and len(messages) == message + 1:
                work.wait()
                arriving.view(torch.uint8).flatten()[9] ^= 4
            return work

        exchange._all_to_all = damaged  # type: ignore[method-assign]
        total = torch.arange(40.0)
        exchange.start_step(reduction_tree.plan_layout(2, 2), rank, [total])
        exchange.send(0, total)
        exchange.finish()
        return int(exchange.checksum)

    with ThreadPoolExecutor(2) as pool:
        assert sum(pool.map(take_part, range(2))) % 2**64


class Calls:
    """A process group that only notes what it is called with."""

    def __init__(self) -> None:
        self.sent: list[int] = []
        """Elements of each bucket, whose parts travel first, and then its sum."""
        self.is_lost = False

    def alltoall_base(self, arriving: torch.Tensor, outgoing: torch.Tensor, *sizes: Any) -> Any:
        if self.is_lost:
            raise RuntimeError("process group not initialized")
        self.sent.append(outgoing.numel())
        return self

    def errored(self) -> None: ...

    def wait(self) -> None: ...


class Device:
    """A stream of a GPU that is behind: nothing is done until somebody waits for it."""

    def __init__(self) -> None:
        self.queued = 0
        self.most = 0

    def wait_event(self, event: Any) -> None: ...

    def record_event(self) -> Any:
        self.queued += 1
        self.most = max(self.most, self.queued)
        return SimpleNamespace(synchronize=self.do_one)

    def do_one(self) -> None:
        self.queued -= 1

    def synchronize(self) -> None:
        self.queued = 0


def over_calls(lengths: list[int], groups: int = 2) -> tuple[Calls, TreeAllReduce, list[torch.Tensor]]:
    """An exchange that sends each bucket as soon as it is complete."""
    group = Calls()
    exchange = exchange_over("overlapping", group)
    totals = [torch.zeros(length) for length in lengths]
    exchange.start_step(reduction_tree.plan_layout(groups, groups), 0, totals)
    return group, exchange, totals


def test_buckets_are_sent_in_the_same_order_everywhere() -> None:
    """The ranks of a group may complete them in another order. Collectives in another order would wait for ever."""
    group, exchange, totals = over_calls([16, 32, 48, 64])
    for bucket, sent in ((1, []), (0, [16, 32, 16]), (3, [16, 32, 16]), (2, [16, 32, 16, 48, 32, 64, 48])):
        exchange.send(bucket, totals[bucket])
        assert group.sent == sent
    exchange.finish()
    assert group.sent == [16, 32, 16, 48, 32, 64, 48, 64], "while one is added, the next one travels"

    group, exchange, totals = over_calls([16, 32])
    exchange.overlaps = False
    for bucket, total in enumerate(totals):
        exchange.send(bucket, total)
    assert not group.sent, "the backward pass has not ended"
    exchange.finish()
    assert group.sent == [16, 32, 16, 32]


def test_a_lost_group_does_not_end_the_backward_pass() -> None:
    """The other ranks of this replica group are still in it, and would wait for this one."""
    group, exchange, totals = over_calls([16, 32, 48])
    exchange.send(0, totals[0])
    group.is_lost = True
    exchange.send(1, totals[1])
    group.is_lost = False
    exchange.send(2, totals[2])
    assert group.sent == [16], "nothing is sent out of its order"
    with pytest.raises(RuntimeError, match="not initialized"):
        exchange.finish()


def test_the_queue_of_a_gpu_is_never_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a group is lost while it is, nobody can end the sums: who waits for room may keep Python's lock."""
    group, exchange, totals = over_calls([10] * 50)
    device: Any = Device()
    exchange._stream = device
    training_stream = SimpleNamespace(record_event=lambda: None, wait_event=lambda event: None)
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda: training_stream)
    for bucket, total in enumerate(totals):
        exchange.send(bucket, total)
    exchange.finish()
    assert len(group.sent) == 2 * 50
    assert device.most <= allreduce.MAX_QUEUED_CHUNKS + 2


# -- losses ---------------------------------------------------------------------------------------


class Silent:
    """A process group that tells nothing of lost members until it is aborted, as NCCL."""

    def __init__(self, members: WatchedGlooGroup) -> None:
        self._members = members
        self._error: Exception | None = None
        members.on_peer_lost.append(self.abort)

    def abort(self) -> None:
        self._error = RuntimeError("aborted")

    def errored(self) -> Exception | None:
        return self._error

    def alltoall_base(self, *details: Any) -> Any:
        return self

    def wait(self) -> None:
        while self._error is None:
            time.sleep(0.01)


def exchanges_until_it_fails(line: Connection, store: str, rank: int, world: int, kind: str) -> None:
    members = join_gloo_group(store, rank, world)
    exchange = exchange_over(kind, Silent(members) if kind == "nccl" else members)
    layout = reduction_tree.plan_layout(world, world)
    total = torch.ones(100_000)
    line.send(os.getpid())
    if rank == 0:
        time.sleep(600)  # this one will be lost: it does not take part

    exchange.start_step(layout, rank, [total])
    exchange.send(0, total)
    line.send("has begun")
    try:
        exchange.finish()
    except Exception as error:
        line.send((time.time(), str(error)))
    time.sleep(600)  # it lives, and waits for another quorum


@pytest.mark.parametrize("kind", ["tcp", "nccl"])
def test_a_lost_member_ends_the_exchange_of_all_others_at_once(kind: str) -> None:
    with member_processes(4, exchanges_until_it_fails, kind) as lines:
        pids = [receive_result(line) for line in lines]
        assert [receive_result(line) for line in lines[1:]] == ["has begun"] * 3
        time.sleep(0.3)
        assert not any(line.poll() for line in lines[1:]), "they wait for the first one"
        lost = time.time()
        os.kill(pids[0], signal.SIGKILL)
        seconds = [receive_result(line, MESSAGE_TIMEOUT_SECONDS)[0] - lost for line in lines[1:]]
        assert max(seconds) < MESSAGE_TIMEOUT_SECONDS / 3


def sends_half_a_message(line: Connection, store: str, rank: int, world: int, kind: str) -> None:
    members = join_gloo_group(store, rank, world)
    if kind == "upstream":
        members._wrap_work = lambda work, opts: work  # type: ignore[method-assign]
    if rank == 0:  # it reads as good as nothing
        for connection in members._connections:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)

    options = AllToAllOptions()
    options.timeout = timedelta(seconds=MESSAGE_TIMEOUT_SECONDS / 2)
    length = 1 << 20
    sizes = [0, length] if rank == 0 else [length, 0]
    work = members.alltoall_base(torch.empty(length), torch.empty(length), sizes, sizes, options)
    while rank == 1 and not any(unsent(connection) > 4096 for connection in members._connections):
        time.sleep(0.01)
    line.send(os.getpid())
    with pytest.raises(RuntimeError):
        work.wait()
    members.abort()
    line.send(time.time())
    time.sleep(600)  # it lives, and waits for another quorum


def unsent(connection: socket.socket) -> int:
    """Bytes that wait in the kernel."""
    return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def test_half_a_message_is_not_waited_for() -> None:
    def seconds(kind: str) -> float:
        with member_processes(2, sends_half_a_message, kind) as (first, second):
            receive_result(second)
            lost = time.time()
            os.kill(receive_result(first), signal.SIGKILL)
            return float(receive_result(second)) - lost

    with ThreadPoolExecutor() as pool:
        ours, upstream = pool.map(seconds, ["ours", "upstream"])
    assert ours < MESSAGE_TIMEOUT_SECONDS / 4
    assert upstream > MESSAGE_TIMEOUT_SECONDS / 4, "gloo notices this by itself now"


def says_when_it_loses_one(line: Connection, store: str, rank: int, world: int) -> None:
    members = join_gloo_group(store, rank, world)
    members.on_peer_lost.append(lambda: line.send(time.time()))
    line.send("there")
    members.abort(errored=line.recv())
    line.send("left")
    time.sleep(600)


def test_who_leaves_between_two_steps_is_not_lost() -> None:
    with member_processes(3, says_when_it_loses_one) as lines:
        assert [receive_result(line) for line in lines] == ["there"] * 3

        lines[0].send(False)
        assert receive_result(lines[0]) == "left"

        time.sleep(0.3)
        began = time.time()
        lines[1].send(True)
        assert receive_result(lines[1]) == "left"
        assert receive_result(lines[2]) > began, "it has lost the second one, which has left after a failure"
