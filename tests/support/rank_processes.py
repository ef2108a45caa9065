"""Run a function on the ranks of a process group, with one process per rank."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from launcher.train.runtime.import_patches import prepare_device

#: The time that each rank has to return its result.
TIMEOUT_SECONDS = 100.0


def run_on_ranks(count: int, function: Callable[..., Any]) -> list[Any]:
    """Return each rank's result of ``function(rank)``.

    The ranks come from a fork server, because a fork of the test process would inherit locks held by torch's threads.
    """
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.preload"])
    pipes = [context.Pipe(duplex=False) for _ in range(count)]
    ranks = [
        context.Process(target=_run_rank, args=(rank, count, store.port, function, writer))
        for rank, (_, writer) in enumerate(pipes)
    ]

    try:
        for rank in ranks:
            rank.start()
        for _, writer in pipes:
            writer.close()
        assert all(reader.poll(TIMEOUT_SECONDS) for reader, _ in pipes), "a rank returned no result"
        return [reader.recv() for reader, _ in pipes]
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()


def _run_rank(rank: int, count: int, port: int, function: Callable[..., Any], writer: Any) -> None:
    prepare_device("cpu")
    store = dist.TCPStore("127.0.0.1", port)
    dist.init_process_group("gloo", rank=rank, world_size=count, store=store)
    writer.send(function(rank))
    dist.destroy_process_group()
