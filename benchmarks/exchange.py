"""Measure how long replica groups take to sum gradients, relative to the minimum that their links allow.

    python -m benchmarks.exchange [--megabits 200] [--groups 2 4 8]
    python -m benchmarks.exchange --megabits 0 --groups 2

Each group is a process with a rate-limited link. The groups sum 64 MB, alternating between the trainer's method (8
micro-batches per step) and gloo's float32 all-reduce. With ``--megabits 0``, the benchmark reports the throughput of
one core instead. Requires root; takes two minutes.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection
from statistics import median
from typing import Any

import torch
from torch.distributed import AllreduceOptions, TCPStore
from torch.distributed.distributed_c10d import AllToAllOptions
from torchft.process_group import ReconfigureOptions

from benchmarks.support.links import Host, hosts
from launcher.data.step_layout import plan_layout
from launcher.train.exchange import gloo
from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.exchange.gloo import WatchedGlooGroup

ELEMENTS = 16 << 20
GROUPS = [2, 4, 8]
MICRO_BATCHES = 8
#: The number of measured sums per method.
ROUNDS = 3
#: The timeout of each sum.
TIMEOUT = timedelta(seconds=60)
ALL_REDUCE = "float32 all-reduce"

Methods = Callable[[WatchedGlooGroup], Iterator[tuple[str, Callable[[], None]]]]
Clock = Callable[[], float]


def rendezvous(store: str, rank: int, groups: int) -> WatchedGlooGroup:
    """Connect to the other groups."""
    gloo.CONNECT_TIMEOUT = TIMEOUT  # The machine may be busy, and the rendezvous is not measured.
    members = WatchedGlooGroup(TIMEOUT)
    names = [f"group-{number}" for number in range(groups)]
    names[rank] = members._handle_id()
    options = ReconfigureOptions()
    options.uuid = 1
    options.handles = [json.dumps({"id": name, "store": store, "global_rank": None}) for name in names]
    members.reconfigure(options).wait()
    return members


def sum_methods(members: WatchedGlooGroup, megabits: int) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield the name and function of each method of summing gradients."""
    gradient = torch.ones(ELEMENTS)

    def all_reduce() -> None:
        works = [members.allreduce([part], AllreduceOptions()) for part in gradient.chunk(4)]
        for work in works:
            work.wait()

    arriving = torch.zeros(ELEMENTS)

    def only_send() -> None:
        """Send the messages of a sum, but skip the additions, which a GPU would perform."""
        options = AllToAllOptions()
        options.timeout = TIMEOUT
        for each, chunk in 2 * list(zip(arriving.chunk(8), gradient.chunk(8), strict=True)):
            sizes = [len(part) for part in chunk.chunk(members.num_members)]
            members.alltoall_base(each, chunk, sizes, sizes, options).wait()

    yield ALL_REDUCE, all_reduce
    if not megabits:
        yield "only send", only_send

    exchange = TreeAllReduce(members, torch.device("cpu"))
    exchange.timeout = TIMEOUT
    layout = plan_layout(MICRO_BATCHES, members.num_members)
    own_parts = [torch.ones(ELEMENTS) for _ in layout.parts[members.member_index]]

    def tree_all_reduce() -> None:
        exchange.start_step(layout, members.member_index, [own_parts[-1] if own_parts else gradient])
        for part in own_parts:
            exchange.send(0, part)
        exchange.finish()

    yield "the kit", tree_all_reduce


def run_group(pipe: Connection, host: Host, rank: int, groups: int, methods: Methods, clock: Clock) -> None:
    """Run one replica group, and send each method's median time."""
    host.enter()
    torch.set_num_threads(1)
    if rank == 0:
        server = TCPStore(host.address, 0, is_master=True, wait_for_workers=False)
        pipe.send(f"{host.address}:{server.port}")
    members = rendezvous(pipe.recv(), rank, groups)

    seconds: dict[str, list[float]] = {}
    functions = dict(methods(members))
    for number in range(ROUNDS + 1):
        for name, work in functions.items():
            members.allreduce_max(torch.zeros(1), TIMEOUT)  # A barrier.
            started = clock()
            work()
            if number:  # The first round allocates buffers.
                seconds.setdefault(name, []).append(clock() - started)
    pipe.send({name: median(times) for name, times in seconds.items()})
    pipe.recv()  # Stay alive while the other groups may still be receiving.


def time_methods(all_hosts: Sequence[Host], methods: Methods, clock: Clock = time.perf_counter) -> dict[str, float]:
    """Run the methods in turns with one group per host, and return their times in the slowest group."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([gloo.__name__])
    pipes = []
    processes = []
    try:
        for rank, host in enumerate(all_hosts):
            pipe, child_pipe = context.Pipe()
            arguments = child_pipe, host, rank, len(all_hosts), methods, clock
            processes.append(context.Process(target=run_group, args=arguments))
            processes[-1].start()
            child_pipe.close()
            pipes.append(pipe)

        store = receive(pipes[0])
        for pipe in pipes:
            pipe.send(store)
        results = [receive(pipe) for pipe in pipes]
    finally:
        for process in processes:
            process.kill()
            process.join()
    return {name: max(each[name] for each in results) for name in results[0]}


def measure(groups: int, megabits: int) -> dict[str, float]:
    """Return each method's time as a multiple of the links' minimum or, without a link limit, its GB/s per core."""
    clock = time.perf_counter if megabits else time.process_time
    with hosts(groups, megabits) as all_hosts:
        for host in all_hosts:
            host.set_congestion_control("cubic")
        slowest = time_methods(all_hosts, partial(sum_methods, megabits=megabits), clock)

    sent = 2 * (groups - 1) / groups * ELEMENTS * 4
    if not megabits:
        return {name: sent / seconds / 1e9 for name, seconds in slowest.items()}
    return {name: seconds * megabits * 1e6 / (8 * sent) for name, seconds in slowest.items()}


def receive(pipe: Connection) -> Any:
    if not pipe.poll(600):
        raise TimeoutError("a group sent no result")
    return pipe.recv()


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--megabits", type=int, default=200, help="link speed in Mbit/s, or 0 for no limit")
    parser.add_argument("--groups", type=int, nargs="+", default=GROUPS)
    options = parser.parse_args()

    for groups in options.groups:
        ratios = measure(groups, options.megabits)
        print(groups, {name: round(ratio, 2) for name, ratio in ratios.items()}, flush=True)
    if not options.megabits:
        print("Values are the GB/s that one core sends while receiving at the same rate.")


if __name__ == "__main__":
    main()
