"""A pool of worker processes that share the CPU cores and exit with the command."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool

from launcher.common.errors import KitError
from launcher.common.import_paths import safe_multiprocessing
from launcher.common.parent import die_with_parent

#: The `tokenizers` library reads its number of threads from this variable.
THREADS_VARIABLE = "RAYON_NUM_THREADS"


def usable_cores() -> int:
    """Return how many cores all workers together may use."""
    cores = len(os.sched_getaffinity(0))
    limit = os.environ.get(THREADS_VARIABLE, "")
    has_limit = limit.isdecimal() and int(limit) > 0
    return min(cores, int(limit)) if has_limit else cores


def limit_threads(threads: int) -> None:
    """Set the number of tokenizer threads, before this process tokenizes its first batch."""
    os.environ[THREADS_VARIABLE] = str(threads)
    if threads == 1:  # Handing each batch to a single other thread only costs time.
        os.environ["TOKENIZERS_PARALLELISM"] = "false"


@contextlib.contextmanager
def worker_pool(count: int) -> Iterator[ProcessPoolExecutor]:
    """Yield a pool of ``count`` processes that share the cores.

    If the body fails, all multiprocessing children of this process are killed.
    """
    context = multiprocessing.get_context("spawn")
    threads = max(1, usable_cores() // count)
    with safe_multiprocessing(), ProcessPoolExecutor(count, context, init_worker, (threads,)) as pool:
        try:
            yield pool
        except BrokenProcessPool as error:
            raise KitError(
                "a worker process was killed; check the available memory and the CPU time limit (`ulimit -t`), then "
                "run the command again, or tokenize in a Slurm job with --tasks. Finished files are kept"
            ) from error
        except BaseException:
            for process in multiprocessing.active_children():
                process.kill()
            raise


def init_worker(threads: int) -> None:
    die_with_parent()
    # Ctrl-C also reaches the parent, which kills this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    limit_threads(threads)
    os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
