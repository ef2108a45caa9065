"""Query the NVIDIA driver through NVML with a timeout. After some GPU errors, every NVML call blocks forever."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from launcher.common.system import call_with_timeout

T = TypeVar("T")

#: Timeout for one query. Without persistence mode, initializing a healthy driver can take several seconds per GPU.
QUERY_TIMEOUT_SECONDS = 60.0
#: Describes a query that timed out.
TIMEOUT_MESSAGE = "the NVIDIA driver did not respond in time"

_abandoned_queries: list[Future[Any]] = []


class DriverError(Exception):
    """NVML returned an error, for example because no driver is installed."""


class DriverTimeoutError(DriverError):
    """The driver did not respond within `QUERY_TIMEOUT_SECONDS`."""


def is_driver_hung() -> bool:
    """Return True if a query of this process timed out and is still blocked."""
    return any(not query.done() for query in _abandoned_queries)


def query_driver(query: Callable[[Any], T]) -> T:
    """Call ``query`` with the initialized pynvml module, in a thread with a timeout.

    Raises:
        DriverError: NVML returned an error.
        DriverTimeoutError: The query timed out, or an earlier one is still blocked. Its thread is abandoned.
    """
    if is_driver_hung():
        raise DriverTimeoutError(TIMEOUT_MESSAGE)
    import pynvml  # outside the timeout, because imports read from the shared file system

    def run_query() -> T:
        try:
            pynvml.nvmlInit()
            return query(pynvml)
        except pynvml.NVMLError as error:
            raise DriverError(error) from None

    result = call_with_timeout(run_query, QUERY_TIMEOUT_SECONDS, thread_name="nvml")
    if not result.done():
        _abandoned_queries.append(result)
        raise DriverTimeoutError(TIMEOUT_MESSAGE)
    return result.result()
