"""Ranks of a process group, each a process."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from launcher.train.trainer import prepare_device

#: Seconds within which each rank must have said its answer.
PATIENCE = 100.0


def answers(count: int, question: Callable[..., Any]) -> list[Any]:
    """What each rank answers to ``question(rank)``.

    The ranks do not come from a fork of the test: it has threads of torch, and their locks would stay locked.
    """
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.preload"])
    pipes = [context.Pipe(duplex=False) for _ in range(count)]
    ranks = [
        context.Process(target=_answer, args=(rank, count, store.port, question, line))
        for rank, (_, line) in enumerate(pipes)
    ]

    try:
        for rank in ranks:
            rank.start()
        for _, line in pipes:
            line.close()
        assert all(answer.poll(PATIENCE) for answer, _ in pipes), "a rank says nothing"
        return [answer.recv() for answer, _ in pipes]
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()


def _answer(rank: int, count: int, port: int, question: Callable[..., Any], line: Any) -> None:
    prepare_device("cpu")
    torch.set_num_threads(1)
    store = dist.TCPStore("127.0.0.1", port)
    dist.init_process_group("gloo", rank=rank, world_size=count, store=store)
    line.send(question(rank))
    dist.destroy_process_group()
