"""Continue after errors that must not stop a long-running process, and log them with a rate limit."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from launcher.common.events.launcher_log import log_error

#: Each operation logs at most one error within this interval, because most of them are retried at every poll.
LOG_INTERVAL_SECONDS = 600.0

#: For each operation, the monotonic time of its latest log line, and the number of errors that were omitted since.
_history: dict[str, tuple[float, int]] = {}


@contextlib.contextmanager
def absorb(operation: str, *errors: type[Exception]) -> Iterator[None]:
    """Suppress ``errors`` like `contextlib.suppress`, and log them as ``could not OPERATION`` on stderr."""
    try:
        yield
    except errors as error:
        log_absorbed(operation, error)


def log_absorbed(operation: str, error: Exception) -> None:
    """Log that ``operation`` failed, or only count the error if the operation logged one recently."""
    now = time.monotonic()
    logged_at, omitted = _history.get(operation, (now - 2 * LOG_INTERVAL_SECONDS, 0))
    if now - logged_at < LOG_INTERVAL_SECONDS:
        _history[operation] = logged_at, omitted + 1
        return
    _history[operation] = now, 0
    repeats = f" ({omitted} more since the previous message)" if omitted else ""
    with contextlib.suppress(OSError, ValueError):  # The log may be on the disk that caused the error, or be closed.
        log_error(f"could not {operation}: {type(error).__name__}: {error}{repeats}")
