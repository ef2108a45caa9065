"""Replace the launcher's sleeps with an action of the test."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable

import pytest

REAL_SLEEP = time.sleep


def replace_sleep(monkeypatch: pytest.MonkeyPatch, action: Callable[[float], object]) -> None:
    """Call ``action`` with the duration whenever the launcher's code would sleep, in this thread or in a new one.

    All other callers still sleep, because they would run the action at unpredictable times. For example, `subprocess`
    sleeps only if a child is slow to exit, and a thread can outlive the test that started it.
    """
    other_threads = set(threading.enumerate()) - {threading.current_thread()}

    def sleep(seconds: float) -> None:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if threading.current_thread() not in other_threads and caller.startswith("launcher."):
            action(seconds)
        else:
            REAL_SLEEP(seconds)

    monkeypatch.setattr(time, "sleep", sleep)
