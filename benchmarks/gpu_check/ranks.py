"""Processes that act as the ranks of two replica groups, for checks that do not need a full run."""

from __future__ import annotations

import importlib
import math
import multiprocessing
import os
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection, wait
from typing import Any

from benchmarks.gpu_check.machine import Machine
from launcher.common.network import free_ports
from launcher.node.launch_spec import gpu_env_defaults

#: Of every rank.
SETTINGS = {"OMP_NUM_THREADS": "1", "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
#: Makes all imports.
PRELOAD = "benchmarks.gpu_check.preload"


def both_groups(
    machine: Machine,
    work: Callable[..., Any],
    *details: Any,
    env: Mapping[str, str],
    without: Sequence[str] = (),
    ranks: int = 0,
    is_one_job: bool = False,
    is_shuffled: bool = False,
    seconds: float = 0.0,
) -> list[list[Any]]:
    """Let all ranks do something at the same time.

    Args:
        without: variables that the ranks do not get.
        ranks: of each group; 0: as many as it has GPUs.
        is_one_job: the ranks of both groups can meet each other.
        is_shuffled: the second group has its GPUs in another order.
        seconds: for all of them, from their start on; 0: the time of the part.

    Returns:
        What each rank has returned, by group.

    Raises:
        RuntimeError: a rank has failed, or takes too long.
    """
    ranks = ranks or machine.ranks
    ports = free_ports(1) * 2 if is_one_job else free_ports(2)
    context = how_to_start(machine)
    deadline = time.monotonic() + seconds if seconds else math.inf

    processes = []
    answers = []
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as compiled:
        try:
            for number in range(2 * ranks):
                group, rank = divmod(number, ranks)
                first = 0 if is_one_job else group * ranks
                own = {
                    "RANK": str(number - first),
                    "LOCAL_RANK": str(rank % machine.ranks),
                    "WORLD_SIZE": str(2 * ranks if is_one_job else ranks),
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": str(ports[group]),
                    "REPLICA_GROUP_ID": str(group),
                    "CUDA_VISIBLE_DEVICES": machine.visible(group, is_shuffled=is_shuffled and group == 1),
                    # NCCL refuses two ranks of one host on the same GPU.
                    "NCCL_HOSTID": f"{group}.{rank}" if ranks > machine.ranks else str(group),
                    # Each group measures which kernels are fast, as it does on a node of its own.
                    "TORCHINDUCTOR_CACHE_DIR": f"{compiled}/{group}",
                }

                mine, theirs = context.Pipe(duplex=False)
                process = context.Process(target=one_rank, args=(theirs, {**env, **own}, tuple(without), work, details))
                process.start()
                theirs.close()
                processes.append(process)
                answers.append(mine)

            found = heard_all(answers, deadline)
        finally:
            for process in processes:
                process.kill()
                process.join()

    return [found[:ranks], found[ranks:]]


def heard_all(answers: Sequence[Connection], deadline: float) -> list[Any]:
    """What each rank has returned.

    Raises:
        RuntimeError: why the first one has failed. The others may wait for it.
    """
    found: dict[Connection, Any] = {}
    while len(found) < len(answers):
        waiting = [answer for answer in answers if answer not in found]
        ready = wait(waiting, None if math.isinf(deadline) else max(0.0, deadline - time.monotonic()))
        if not ready:
            raise RuntimeError("a rank hangs")
        found.update((answer, heard(answer)) for answer in waiting if answer in ready)
    return [found[answer] for answer in answers]


def heard(answer: Connection) -> Any:
    """What a rank has returned."""
    try:
        found, error = answer.recv()
    except EOFError:
        raise RuntimeError("a rank was killed") from None
    if error:
        raise RuntimeError(error)
    return found


def how_to_start(machine: Machine) -> Any:
    """Processes are forked from one that has made all imports. That takes no time. But if an import has used the GPU
    there, each of them must make the imports itself."""
    os.environ.update(SETTINGS, TFT_DEVICE=machine.device)
    if machine.device == "cuda":  # torch may read these when it is imported
        os.environ.update(gpu_env_defaults(os.environ, deterministic=False))
    multiprocessing.set_forkserver_preload([PRELOAD])
    context = multiprocessing.get_context("forkserver")

    mine, theirs = context.Pipe(duplex=False)
    process = context.Process(target=tell_whether_gpu_is_lost, args=(theirs,))
    process.start()
    theirs.close()
    is_lost = mine.recv()
    process.join()
    return multiprocessing.get_context("spawn") if is_lost else context


def tell_whether_gpu_is_lost(answer: Connection) -> None:
    import torch

    answer.send(torch.cuda._is_in_bad_fork())


def one_rank(
    answer: Connection,
    env: Mapping[str, str],
    without: Sequence[str],
    work: Callable[..., Any],
    details: tuple[Any, ...],
) -> None:
    os.environ.update(env)
    for name in without:
        os.environ.pop(name, None)
    try:
        importlib.import_module(PRELOAD)
        answer.send((work(*details), ""))
    except BaseException:
        answer.send((None, traceback.format_exc()))


def last_line(error: Exception) -> str:
    """The gist of a traceback."""
    return str(error).strip().rpartition("\n")[2][:300]
