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

#: Seconds that a message may take.
PATIENCE = 8.0
CPU = torch.device("cpu")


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
