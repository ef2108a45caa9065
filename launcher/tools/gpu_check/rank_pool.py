"""Call a function in one rank, or in all ranks of two replica groups, for checks that do not need a run."""

from __future__ import annotations

import faulthandler
import importlib
import multiprocessing
import os
import secrets
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, SpawnContext
from typing import TypeVar

from launcher.common.import_paths import safe_multiprocessing
from launcher.common.network import free_ports
from launcher.config.settings import Settings
from launcher.node.launch_spec import common_environment
from launcher.tools.gpu_check.check_context import CheckContext

IMPORTS_MODULE = "launcher.tools.gpu_check.workloads.warm_imports"
#: Maximum length of an error's summary.
SUMMARY_CHARS = 300

Result = TypeVar("Result")


class RankError(Exception):
    """A rank raised an exception, was killed or timed out. The message is its traceback, if it has one."""

    @property
    def summary(self) -> str:
        """The last line of the traceback, without the hint that torch appends to a compiler's error."""
        text = str(self).rsplit("\nSet TORCHDYNAMO_VERBOSE", 1)[0]
        return text.strip().rpartition("\n")[2][:SUMMARY_CHARS]


def use_rank_environment(context: CheckContext) -> None:
    """Set the variables of a run's ranks in this process. torch reads some of them when it is imported."""
    request = context.request
    values = {"device": request.device, "interface": request.interface, "trust_local_users": request.trust_local_users}
    settings = Settings.model_validate(values)
    os.environ.update(common_environment(os.environ, settings), PYTORCH_NVML_BASED_CUDA_CHECK="1")


def call_in_ranks(
    context: CheckContext,
    function: Callable[[], Result],
    *,
    ranks: int,
    seconds: float,
    env: Mapping[str, str | None],
    is_one_job: bool = False,
    is_shuffled: bool = False,
) -> tuple[list[Result], list[Result]]:
    """Call ``function`` in new ranks, and return each group's results in rank order.

    Args:
        function: A picklable function.
        ranks: Number of ranks per group. If a group has fewer GPUs, its ranks share them.
        seconds: Timeout, before ``--patience`` is applied.
        env: Additional variables of the ranks. None removes a variable.
        is_one_job: Let the ranks of both groups form one torch.distributed job.
        is_shuffled: Give the second group its GPUs in a different order.
    """
    machine, timeout = context.machine, seconds * context.request.patience
    use_rank_environment(context)
    private_function = partial(_call_behind_gate, function, secrets.token_bytes(), context.request.trust_local_users)
    processes, pipes = [], []
    with safe_multiprocessing(), tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as inductor_cache:
        starter = _process_starter(timeout)
        ports = free_ports(1) * 2 if is_one_job else free_ports(2)
        world_size = 2 * ranks if is_one_job else ranks
        shares_gpus = ranks > machine.ranks
        try:
            for index in range(2 * ranks):
                group, rank = divmod(index, ranks)
                rank_env = {
                    "RANK": str(index % world_size),
                    "LOCAL_RANK": str(rank % machine.ranks),
                    "WORLD_SIZE": str(world_size),
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": str(ports[group]),
                    "REPLICA_GROUP_ID": str(group),
                    "CUDA_VISIBLE_DEVICES": machine.group_gpus(group, is_shuffled=is_shuffled and group == 1),
                    # NCCL uses the network between hosts, and rejects two ranks of one host on the same GPU.
                    "NCCL_HOSTID": f"{group}.{rank}" if shares_gpus else str(group),
                    # Each group tunes its own kernels, as it would on a separate node.
                    "TORCHINDUCTOR_CACHE_DIR": f"{inductor_cache}/{group}",
                }
                receiver, sender = starter.Pipe(duplex=False)
                process = starter.Process(
                    target=_run_rank, args=(sender, {**env, **rank_env}, private_function, timeout)
                )
                process.start()
                sender.close()
                processes.append(process)
                pipes.append(receiver)
            results: list[Result] = collect_results(pipes, timeout)
        finally:
            for process in processes:
                process.kill()
            for process in processes:
                process.join(seconds)
    return results[:ranks], results[ranks:]


def call_in_process(context: CheckContext, function: Callable[[], Result], seconds: float) -> Result:
    """Call ``function`` on the first GPU in a new process, whose exit frees that GPU."""
    timeout = seconds * context.request.patience
    use_rank_environment(context)
    with safe_multiprocessing():
        starter = _process_starter(timeout)
        receiver, sender = starter.Pipe(duplex=False)
        process = starter.Process(target=_run_rank, args=(sender, {"LOCAL_RANK": "0"}, function, timeout))
        process.start()
        sender.close()
        try:
            results: list[Result] = collect_results([receiver], timeout)
        finally:
            process.kill()
            process.join(seconds)
    return results[0]


def collect_results(pipes: Sequence[Connection], seconds: float) -> list[Result]:
    """Collect the results, but stop at the first failed rank, for which others may wait."""
    deadline = time.monotonic() + seconds
    results: dict[Connection, Result] = {}
    while pending := [pipe for pipe in pipes if pipe not in results]:
        ready = wait(pending, max(0.0, deadline - time.monotonic()))
        if not ready:
            raise RankError(f"{len(pending)} of {len(pipes)} ranks did not finish within {seconds:.0f} s")
        for pipe in [pipe for pipe in pending if pipe in ready]:
            try:
                results[pipe], error = pipe.recv()
            except EOFError:
                raise RankError("a rank was killed") from None
            if error:
                raise RankError(error)
    return [results[pipe] for pipe in pipes]


def _process_starter(seconds: float) -> ForkServerContext | SpawnContext:
    """Prefer a fork server with all imports, unless an import has used CUDA."""
    multiprocessing.set_forkserver_preload([IMPORTS_MODULE])
    forkserver = multiprocessing.get_context("forkserver")
    receiver, sender = forkserver.Pipe(duplex=False)
    forkserver.Process(target=_run_rank, args=(sender, {}, _is_in_bad_fork, seconds), daemon=True).start()
    sender.close()
    is_bad_fork: list[bool] = collect_results([receiver], seconds)
    return multiprocessing.get_context("spawn") if any(is_bad_fork) else forkserver


def _call_behind_gate(function: Callable[[], Result], key: bytes, trust_local_users: str) -> Result:
    from launcher.train.gate.patches import close_ports
    from launcher.train.gate.process import Gate

    _group_store = close_ports(Gate(key, trust_local_users=trust_local_users == "on"))
    return function()


def _is_in_bad_fork() -> bool:
    import torch

    return bool(torch.cuda._is_in_bad_fork())


def _exit_with_check() -> None:
    """Free this rank's GPU if its check is killed. The kernel cannot do that, because the parent is a fork server."""
    check = multiprocessing.parent_process()
    assert check is not None
    check.join()
    os._exit(1)


def _run_rank(
    sender: Connection, env: Mapping[str, str | None], function: Callable[[], object], timeout: float
) -> None:
    """Call ``function``, and send either its result or a traceback.

    A rank that is about to reach ``timeout`` prints its stacks, which show where it hangs.
    """
    threading.Thread(target=_exit_with_check, daemon=True).start()
    faulthandler.dump_traceback_later(0.9 * timeout)
    for name, value in env.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    try:
        importlib.import_module(IMPORTS_MODULE)
        sender.send((function(), ""))
    except BaseException:
        sender.send((None, traceback.format_exc()))
    finally:
        faulthandler.cancel_dump_traceback_later()
