"""Continue after errors that must not stop a long-running process, and log them with a rate limit."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from launcher.common.logs import logger

#: Each operation logs at most one error within this interval, because most of them are retried at every poll.
LOG_INTERVAL_SECONDS = 600.0

#: For each operation, the monotonic time of its latest log line, and the number of errors that were omitted since.
_history: dict[str, tuple[float, int]] = {}


@contextlib.contextmanager
def absorb(operation: str, *errors: type[Exception]) -> Iterator[None]:
    """Suppress ``errors``, and log them as ``could not OPERATION``."""
    try:
        yield
    except errors as error:
        log_absorbed(operation, error)


def log_absorbed(operation: str, error: Exception) -> None:
    """Log that ``operation`` failed, with a rate limit."""
    now = time.monotonic()
    logged_at, omitted = _history.get(operation, (now - 2 * LOG_INTERVAL_SECONDS, 0))
    if now - logged_at < LOG_INTERVAL_SECONDS:
        _history[operation] = logged_at, omitted + 1
        logger.debug("debug: could not %s: %s: %s", operation, type(error).__name__, error)
        return
    _history[operation] = now, 0
    repeats = f" ({omitted} more since the previous message)" if omitted else ""
    logger.warning(f"could not {operation}: {type(error).__name__}: {error}{repeats}")
