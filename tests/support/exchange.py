"""Run the gradient exchange between real processes."""

from __future__ import annotations

import json
import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch.distributed import TCPStore
from torchft.process_group import ProcessGroupGloo, ReconfigureOptions

from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.exchange.gloo import WatchedGlooGroup

MESSAGE_TIMEOUT_SECONDS = 8.0
CPU = torch.device("cpu")


def reconfigure_options(pg: ProcessGroupGloo, rank: int, world: int, store: str) -> ReconfigureOptions:
    """Return the options that the lighthouse provides for a quorum, with invented handles for the other members."""
    ids = [f"member-{n}" for n in range(world)]
    ids[rank] = pg._handle_id()
    quorum_options = ReconfigureOptions()
    quorum_options.uuid = 7
    quorum_options.handles = [json.dumps({"id": i, "store": store, "global_rank": None}) for i in ids]
    return quorum_options


def join_gloo_group(store: str, rank: int, world: int) -> WatchedGlooGroup:
    # The rendezvous times out after `CONNECT_TIMEOUT`, so first wait until all processes have started.
    host, _, port = store.rpartition(":")
    started = TCPStore(host, int(port), wait_for_workers=False)
    started.set(f"started/{rank}", "yes")
    started.wait([f"started/{number}" for number in range(world)], timedelta(seconds=50))

    members = WatchedGlooGroup(timedelta(seconds=MESSAGE_TIMEOUT_SECONDS))
    members.reconfigure(reconfigure_options(members, rank, world, store)).wait()
    return members


@contextmanager
def member_processes(count: int, target: Callable[..., None], *args: Any) -> Iterator[list[Connection]]:
    """Run ``target`` in one process per quorum member, and yield a connection to each process."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.preload"])
    connections = []
    started = []
    for rank in range(count):
        parent_end, child_end = context.Pipe()
        process = context.Process(target=target, args=(child_end, f"127.0.0.1:{store.port}", rank, count, *args))
        process.start()
        child_end.close()
        connections.append(parent_end)
        started.append(process)

    try:
        yield connections
    finally:
        for process in started:
            process.kill()
            process.join()


def receive_result(connection: Connection, seconds: float = 60.0) -> Any:
    assert connection.poll(seconds), f"the process sent nothing within {seconds} s"
    return connection.recv()


def exchange_over(kind: str, members: Any) -> TreeAllReduce:
    """Return an all-reduce that behaves as over ``tcp``, over ``nccl``, or over NCCL with ``overlap``."""
    exchange = TreeAllReduce(members, CPU, over_tcp=kind == "tcp")
    exchange.overlaps = kind != "nccl"
    exchange.timeout = timedelta(seconds=MESSAGE_TIMEOUT_SECONDS)
    return exchange
