"""Query the NVIDIA driver through NVML with a timeout. After some GPU errors, every NVML call blocks forever."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")

#: Timeout for one query. Without persistence mode, initializing a healthy driver can take several seconds per GPU.
QUERY_TIMEOUT_SECONDS = 60.0
#: Describes a query that timed out.
TIMEOUT_MESSAGE = "the NVIDIA driver did not respond in time"

_abandoned_threads: list[threading.Thread] = []


class DriverError(Exception):
    """NVML returned an error, for example because no driver is installed."""


class DriverTimeoutError(DriverError):
    """The driver did not respond within `QUERY_TIMEOUT_SECONDS`."""


def is_driver_hung() -> bool:
    """Return True if a query of this process timed out and is still blocked."""
    return any(thread.is_alive() for thread in _abandoned_threads)


def query_driver(query: Callable[[Any], T]) -> T:
    """Initialize NVML in a thread, call ``query`` with the pynvml module, and return the result.

    Raises:
        DriverError: NVML returned an error.
        DriverTimeoutError: The query timed out, or an earlier one is still blocked. Its thread is abandoned.
    """
    if is_driver_hung():
        raise DriverTimeoutError(TIMEOUT_MESSAGE)
    import pynvml  # outside the timeout, because imports read from the shared file system

    result = Future[T]()

    def run_query() -> None:
        """Store the result or the error of the query."""
        try:
            pynvml.nvmlInit()
            result.set_result(query(pynvml))
        except Exception as error:
            result.set_exception(DriverError(error) if isinstance(error, pynvml.NVMLError) else error)

    thread = threading.Thread(target=run_query, name="nvml", daemon=True)
    thread.start()
    thread.join(QUERY_TIMEOUT_SECONDS)
    if not result.done():
        _abandoned_threads.append(thread)
        raise DriverTimeoutError(TIMEOUT_MESSAGE)
    return result.result()
