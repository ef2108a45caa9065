"""Run a function on the ranks of a process group, with one process per rank."""

from __future__ import annotations

import multiprocessing
import signal
import traceback
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import Any

import torch.distributed as dist

from launcher.train.runtime.import_patches import prepare_device
from tests.support.waiting import MAX_SLOWDOWN, eventually

#: The time that each rank has to return its result.
TIMEOUT_SECONDS = 100.0


def run_on_ranks(count: int, function: Callable[..., Any]) -> list[Any]:
    """Return each rank's result of ``function(rank)``."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    return run_in_processes(count, partial(_run_rank, count, store.port, function))


def run_in_processes(count: int, function: Callable[[int], Any]) -> list[Any]:
    """Return each process's result of ``function(number)``, or fail with the first traceback.

    The processes come from a fork server, because a fork of the test would inherit locks held by torch's threads.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.preload"])
    processes = {}
    results = {}
    try:
        for number in range(count):
            parent_end, child_end = context.Pipe()
            with child_end:
                process = context.Process(target=_send_result, args=(function, number, child_end))
                process.start()
            processes[parent_end] = process

        while pending := processes.keys() - results.keys():
            ready = eventually(partial(wait, pending, 1.0), TIMEOUT_SECONDS, "a rank's result", interval=0)
            result, error = ready[0].recv()
            assert error is None, error
            results[ready[0]] = result
        return [results[connection] for connection in processes]
    finally:
        for process in processes.values():
            process.kill()
            process.join()


def _send_result(function: Callable[[int], Any], number: int, connection: Connection) -> None:
    # All tests of a worker share one fork server, whose signal mask depends on the test that started it.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    prepare_device("cpu")
    try:
        connection.send((function(number), None))
    except BaseException:
        connection.send((None, traceback.format_exc()))
    connection.poll(MAX_SLOWDOWN * TIMEOUT_SECONDS)  # Slower ranks may still need this rank's store and connections.


def _run_rank(count: int, port: int, function: Callable[..., Any], rank: int) -> Any:
    store = dist.TCPStore("127.0.0.1", port)
    dist.init_process_group("gloo", rank=rank, world_size=count, store=store)
    return function(rank)
