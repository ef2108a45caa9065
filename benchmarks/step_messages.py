"""Measure the two small sums of each step, as the trainer's recursive doubling and as gloo's ring all-reduce.

    python -m benchmarks.step_messages [--milliseconds 2] [--processes 2 8 32] [--keep MACHINE]

Each process has its own network namespace. The methods alternate, with and without an injected latency. Requires root;
takes about two minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import os
import signal
import sys
import textwrap
import time
from collections import defaultdict
from collections.abc import Callable
from multiprocessing.connection import Connection
from statistics import mean, median
from typing import TypedDict

import torch
import torch.distributed as dist

from benchmarks.exchange import TIMEOUT, receive, rendezvous
from benchmarks.support import latency
from benchmarks.support.links import Host, hosts
from benchmarks.support.results import keep
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.quorum.collectives import CommitVote

MESSAGES = BETWEEN_GROUPS, VOTE = "Between groups", "Commit vote"
RING, DOUBLING = "ring", "recursive doubling"
#: Both messages have about this many words, plus one per process.
HEAD_WORDS = 5
#: A sample times this many consecutive sums.
SUMS_PER_SAMPLE = 3
#: The samples per method, multiplied by the number of processes.
SAMPLE_BUDGET = 160


class Timing(TypedDict):
    """The milliseconds per sum, by method."""

    message: str
    processes: int
    latency_ms: float
    wall_ms: dict[str, float]
    cpu_ms: dict[str, float]
    """CPU time per process."""


def sum_methods(members: WatchedGlooGroup) -> dict[tuple[str, str], Callable[[], object]]:
    """Return a function for each message and method."""
    words = [0] * (HEAD_WORDS + members.num_members)
    message = torch.tensor(words)
    vote = CommitVote()

    def vote_in_ring() -> object:
        votes = torch.tensor([0, *words])
        dist.all_reduce(votes)
        return votes.tolist()

    return {
        (BETWEEN_GROUPS, RING): lambda: members.allreduce([message], dist.AllreduceOptions()).wait(),
        (BETWEEN_GROUPS, DOUBLING): lambda: members.sum_message(message),
        (VOTE, RING): vote_in_ring,
        (VOTE, DOUBLING): lambda: vote.carry(words, lambda: vote.cast(agrees=True)),
    }


def run_member(pipe: Connection, all_hosts: list[Host], rank: int, is_delayed: bool) -> None:
    """Run one process, and send the median wall and CPU seconds of each message and method."""
    all_hosts[rank].enter()
    if is_delayed:
        os.environ["GLOO_SOCKET_IFNAME"] = latency.INTERFACE
    torch.set_num_threads(1)
    store = dist.TCPStore(all_hosts[0].address, 29500, is_master=rank == 0, timeout=TIMEOUT, wait_for_workers=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=len(all_hosts), timeout=TIMEOUT)
    methods = sum_methods(rendezvous(f"{store.host}:{store.port}", rank, len(all_hosts)))

    wall, cpu = defaultdict(list), defaultdict(list)
    for _ in range(max(1, SAMPLE_BUDGET // len(all_hosts))):
        for key, work in methods.items():
            dist.barrier()
            wall_start, cpu_start = time.perf_counter(), time.process_time()
            for _ in range(SUMS_PER_SAMPLE):
                work()
            wall[key].append((time.perf_counter() - wall_start) / SUMS_PER_SAMPLE)
            cpu[key].append((time.process_time() - cpu_start) / SUMS_PER_SAMPLE)
    pipe.send({key: (median(wall[key]), median(cpu[key])) for key in methods})
    receive(pipe)  # Stay alive while the other processes may still be receiving.


def measure(processes: int, latency_ms: float) -> list[Timing]:
    """Return the timing of each message: the slowest process's wall time, and the mean CPU time."""
    context = multiprocessing.get_context("fork")
    with hosts(processes, megabits=0) as all_hosts, contextlib.ExitStack() as cleanup:

        def start(target: Callable[..., None], *args: object) -> None:
            process = context.Process(target=target, args=args)
            process.start()
            cleanup.callback(process.join)
            cleanup.callback(process.kill)

        if latency_ms:
            ready = context.Event()
            start(latency.forward_packets, all_hosts, latency_ms / 1000, ready)
            if not ready.wait(TIMEOUT.total_seconds()):
                raise SystemExit("could not create the delayed network: check that /dev/net/tun is available")
        pipes = []
        for rank in range(processes):
            pipe, child_pipe = context.Pipe()
            start(run_member, child_pipe, all_hosts, rank, bool(latency_ms))
            child_pipe.close()
            pipes.append(pipe)
        results = [receive(pipe) for pipe in pipes]

    timings = []
    for message in MESSAGES:
        timing = Timing(message=message, processes=processes, latency_ms=latency_ms, wall_ms={}, cpu_ms={})
        for method in (RING, DOUBLING):
            wall, cpu = zip(*(result[message, method] for result in results), strict=True)
            timing["wall_ms"][method] = round(1000 * max(wall), 3)
            timing["cpu_ms"][method] = round(1000 * mean(cpu), 3)
        timings.append(timing)
    return timings


def format_cell(milliseconds: dict[str, float]) -> str:
    ring, doubling = milliseconds[RING], milliseconds[DOUBLING]
    return f"{ring:.2f} / {doubling:.2f} = {ring / doubling:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--milliseconds", type=float, default=2, help="injected one-way latency")
    parser.add_argument("--processes", type=int, nargs="+", default=[2, 8, 32])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # Stop the child processes too.

    timings = []
    rows = [
        f"| Processes | Latency | {' | '.join(MESSAGES)} | CPU time per process, between groups |",
        "|---" * 5 + "|",
    ]
    for latency_ms in (options.milliseconds, 0):
        for processes in options.processes:
            between_groups, vote = measure(processes, latency_ms)
            timings += [between_groups, vote]
            cells = map(format_cell, (between_groups["wall_ms"], vote["wall_ms"], between_groups["cpu_ms"]))
            rows.append(f"| {processes} | {latency_ms:g} ms | {' | '.join(cells)} |")
            print(rows[-1], flush=True)

    method = (
        "Each step ends with one small sum between the groups and one within each group. A cell shows the milliseconds "
        "of gloo's ring all-reduce, those of the trainer's recursive doubling, and their ratio, as medians of "
        "alternating samples. A relay adds the latency to every packet. That latency far exceeds a cluster's, "
        "because all processes share this machine's cores."
    )
    keep("step_messages", options.keep, {"timings": timings}, textwrap.fill(method, 120) + "\n\n" + "\n".join(rows))


if __name__ == "__main__":
    main()
