"""Wait for a condition, with a timeout."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
MAX_SLOWDOWN = 10


def slowdown() -> float:
    """Return the factor by which the machine's load currently slows a process."""
    return min(MAX_SLOWDOWN, max(1.0, os.getloadavg()[0] / len(os.sched_getaffinity(0))))


def eventually(condition: Callable[[], T], seconds: float, what: str, interval: float = 0.3) -> T:
    """Poll ``condition`` and return its first true result.

    Fail the test after ``seconds`` on an idle machine. The timeout grows with the load.
    """
    started = time.monotonic()
    while not (result := condition()):
        assert time.monotonic() - started < seconds * slowdown(), f"timed out after {seconds} s waiting for: {what}"
        time.sleep(interval)
    return result
