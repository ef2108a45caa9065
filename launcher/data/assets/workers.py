"""Processes that read texts. They share the cores, and end with the command."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool

from launcher.common.errors import KitError
from launcher.common.parent import die_with_parent


@contextlib.contextmanager
def worker_pool(count: int) -> Iterator[ProcessPoolExecutor]:
    """Processes that share the cores, and end with this one."""
    context = multiprocessing.get_context("spawn")
    threads = max(1, len(os.sched_getaffinity(0)) // count)
    with ProcessPoolExecutor(count, context, init_worker, (threads,)) as pool:
        try:
            yield pool
        except BrokenProcessPool as error:
            raise KitError(
                "a process was killed: is there enough memory, or a limit for CPU time (`ulimit -t`)? Run the command "
                "again: what is finished is kept"
            ) from error
        except BaseException:
            for process in multiprocessing.active_children():
                process.kill()
            raise


def init_worker(threads: int) -> None:
    """Called first in each process that reads texts."""
    die_with_parent()
    # Ctrl-C reaches the parent, too, which ends this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.environ["RAYON_NUM_THREADS"] = str(threads)  # of the library `tokenizers`
    os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
