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


@contextlib.contextmanager
def worker_pool(count: int) -> Iterator[ProcessPoolExecutor]:
    """Yield a pool of ``count`` processes, killing all multiprocessing children of this process if the body fails.

    The workers divide the cores between them and exit with this process. If a worker dies, the pool stops the other
    workers itself, and `BrokenProcessPool` is converted to KitError.
    """
    context = multiprocessing.get_context("spawn")
    threads = max(1, len(os.sched_getaffinity(0)) // count)
    with safe_multiprocessing(), ProcessPoolExecutor(count, context, init_worker, (threads,)) as pool:
        try:
            yield pool
        except BrokenProcessPool as error:
            raise KitError(
                "a worker process was killed; check the available memory and the CPU time limit (`ulimit -t`), then "
                "run the command again. Finished files are kept"
            ) from error
        except BaseException:
            for process in multiprocessing.active_children():
                process.kill()
            raise


def init_worker(threads: int) -> None:
    """Make a worker exit with its parent, ignore Ctrl-C, limit its tokenizer threads and hide its progress bars."""
    die_with_parent()
    # Ctrl-C also reaches the parent, which kills this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.environ["RAYON_NUM_THREADS"] = str(threads)  # Read by the `tokenizers` library.
    os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
