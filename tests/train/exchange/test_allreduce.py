"""What replica groups send each other: real processes, connected by gloo."""

from __future__ import annotations

import fcntl
import json
import multiprocessing
import os
import signal
import socket
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from multiprocessing.connection import Connection
from queue import Empty, SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed import AllreduceOptions, BarrierOptions, HashStore, TCPStore
from torch.distributed.distributed_c10d import AllToAllOptions
from torchft.futures import context_timeout, stream_timeout
from torchft.process_group import ProcessGroupGloo, ProcessGroupNCCL, ReconfigureOptions

from launcher.train import reduction_tree
from launcher.train.exchange import allreduce, gloo, nccl
from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.float8_blocks import pack, unpack
from launcher.train.weight_hash import weight_hash

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]
#: Seconds that a message may take.
PATIENCE = 8.0
CPU = torch.device("cpu")
#: Elements of the two buckets.
LENGTHS = 70_001, 5
#: Whether the gradients of each step are packed in 8 bits.
STEPS = False, False, True


def options(pg: ProcessGroupGloo, rank: int, world: int, store: str) -> ReconfigureOptions:
    """What the lighthouse gives out for a quorum; the other members' handles are made up."""
    ids = [f"member-{n}" for n in range(world)]
    ids[rank] = pg._handle_id()
    found = ReconfigureOptions()
    found.uuid = 7
    found.handles = [json.dumps({"id": i, "store": store, "global_rank": None}) for i in ids]
    return found


def joined(store: str, rank: int, world: int) -> WatchedGlooGroup:
    # Members have only `CONNECT_TIMEOUT` to meet, so none begins before all processes have started.
    host, _, port = store.rpartition(":")
    started = TCPStore(host, int(port), wait_for_workers=False)
    started.set(f"started/{rank}", "yes")
    started.wait([f"started/{number}" for number in range(world)], timedelta(seconds=50))

    members = WatchedGlooGroup(timedelta(seconds=PATIENCE))
    members.reconfigure(options(members, rank, world, store)).wait()
    return members


@contextmanager
def processes(count: int, does: Callable[..., None], *details: Any) -> Iterator[list[Connection]]:
    """Members of a quorum, each a process that runs ``does``. What they say comes over the connections."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.preload"])
    lines = []
    started = []
    for rank in range(count):
        mine, theirs = context.Pipe()
        process = context.Process(target=does, args=(theirs, f"127.0.0.1:{store.port}", rank, count, *details))
        process.start()
        theirs.close()
        lines.append(mine)
        started.append(process)

    try:
        yield lines
    finally:
        for process in started:
            process.kill()
            process.join()


def heard(line: Connection, seconds: float = 60.0) -> Any:
    assert line.poll(seconds), "it says nothing"
    return line.recv()


# -- sums ---------------------------------------------------------------------------------------


def exchange_over(kind: str, members: Any) -> TreeAllReduce:
    """``tcp``, or as over ``nccl``, also with ``overlap``."""
    made = TreeAllReduce(members, CPU, over_tcp=kind == "tcp")
    made.overlaps = kind != "nccl"
    made.timeout = timedelta(seconds=PATIENCE)
    return made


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
        made = ProcessGroupGloo(timedelta(seconds=PATIENCE))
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
        group = ProcessGroupGloo(timedelta(seconds=PATIENCE))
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
    members = joined(store, rank, world)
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
    with processes(4, exchanges_until_it_fails, kind) as lines:
        pids = [heard(line) for line in lines]
        assert [heard(line) for line in lines[1:]] == ["has begun"] * 3
        time.sleep(0.3)
        assert not any(line.poll() for line in lines[1:]), "they wait for the first one"
        lost = time.time()
        os.kill(pids[0], signal.SIGKILL)
        seconds = [heard(line, PATIENCE)[0] - lost for line in lines[1:]]
        assert max(seconds) < PATIENCE / 3


def sends_half_a_message(line: Connection, store: str, rank: int, world: int, kind: str) -> None:
    members = joined(store, rank, world)
    if kind == "upstream":
        members._wrap_work = lambda work, opts: work  # type: ignore[method-assign]
    if rank == 0:  # it reads as good as nothing
        for connection in members._connections:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)

    options = AllToAllOptions()
    options.timeout = timedelta(seconds=PATIENCE / 2)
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
        with processes(2, sends_half_a_message, kind) as (first, second):
            heard(second)
            lost = time.time()
            os.kill(heard(first), signal.SIGKILL)
            return float(heard(second)) - lost

    with ThreadPoolExecutor() as pool:
        ours, upstream = pool.map(seconds, ["ours", "upstream"])
    assert ours < PATIENCE / 4
    assert upstream > PATIENCE / 4, "gloo notices this by itself now"


def says_when_it_loses_one(line: Connection, store: str, rank: int, world: int) -> None:
    members = joined(store, rank, world)
    members.on_peer_lost.append(lambda: line.send(time.time()))
    line.send("there")
    members.abort(errored=line.recv())
    line.send("left")
    time.sleep(600)


def test_who_leaves_between_two_steps_is_not_lost() -> None:
    with processes(3, says_when_it_loses_one) as lines:
        assert [heard(line) for line in lines] == ["there"] * 3

        lines[0].send(False)
        assert heard(lines[0]) == "left"

        time.sleep(0.3)
        began = time.time()
        lines[1].send(True)
        assert heard(lines[1]) == "left"
        assert heard(lines[2]) > began, "it has lost the second one, which has left after a failure"


# -- how members meet --------------------------------------------------------------------------------


def tries_to_join(line: Connection, store: str, rank: int, world: int, expected: int, kind: str) -> None:
    pg = (
        WatchedGlooGroup(timedelta(seconds=PATIENCE))
        if kind == "ours"
        else ProcessGroupGloo(timedelta(seconds=PATIENCE))
    )
    began = time.monotonic()
    try:
        pg.reconfigure(options(pg, rank, expected, store)).wait()
    except Exception:
        line.send(time.monotonic() - began)


@pytest.mark.timeout(120)
def test_a_member_that_is_missing_is_waited_for_shortly() -> None:
    def seconds(kind: str) -> float:
        with processes(1, tries_to_join, 2, kind) as (line,):
            return float(heard(line))

    with ThreadPoolExecutor() as pool:
        ours, upstream = pool.map(seconds, ["ours", "upstream"])
    assert ours < (gloo.CONNECT_TIMEOUT.total_seconds() + PATIENCE) / 2
    assert upstream >= PATIENCE, "upstream does this by itself now"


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
            members.reconfigure(options(members, 0, world, f"127.0.0.1:{store.port}"))

    assert given == [4.06, 8.12, 10, 10, 10]

    # All members ask one store for the addresses of all.
    many = WatchedGlooGroup(timedelta(seconds=60))
    with pytest.raises(TimeoutError):
        many.reconfigure(options(many, 0, 512, f"127.0.0.1:{store.port}"))
    assert given[-1] > 14


def test_a_store_whose_owner_has_died_is_not_waited_for() -> None:
    with socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{gone.getsockname()[1]}"  # nobody listens there
        members, began = WatchedGlooGroup(timedelta(seconds=PATIENCE)), time.monotonic()
        with pytest.raises(OSError, match="refused"):
            members.reconfigure(options(members, 1, 2, address))
        assert time.monotonic() - began < PATIENCE / 2


def sums_late(line: Connection, store: str, rank: int, world: int, late: float) -> None:
    members = joined(store, rank, world)
    time.sleep(late * rank)
    value = torch.ones(2)
    began = time.monotonic()
    members.allreduce([value], AllreduceOptions()).wait()
    line.send((time.monotonic() - began, value[0].item()))
    line.recv()


@pytest.mark.timeout(120)
def test_collectives_keep_their_own_time() -> None:
    late = gloo.CONNECT_TIMEOUT.total_seconds() + 1.0  # less than PATIENCE
    with processes(2, sums_late, late) as lines:
        found = [heard(line) for line in lines]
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
    work = WatchedGlooGroup(timedelta(seconds=PATIENCE)).allreduce([total], AllreduceOptions())
    assert [tensor.device.type for tensor in given] == ["cpu"]
    assert total.tolist() == [1, 1, 1]
    assert work.wait()
    assert total.tolist() == [2, 2, 2]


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


@pytest.mark.parametrize("works", [True, False])
def test_a_network_is_used_alone_before_the_others_wait(works: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """So they do not wait until libraries and kernels are loaded. If it does not work, the trial with the others
    tells."""
    members = WatchedGlooGroup(timedelta(seconds=PATIENCE))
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
