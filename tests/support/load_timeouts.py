"""A pytest plugin that makes each test's timeout grow with the machine's load, as the timeout of `eventually` does."""

from __future__ import annotations

import signal
import time
from collections.abc import Generator

import pytest
from pytest_timeout import Settings

from tests.support import waiting


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings: Settings) -> Generator[None, bool, bool]:
    """Postpone pytest-timeout's alarm for as long as the load explains the delay."""
    started = time.monotonic()
    result = yield
    fail_test = signal.getsignal(signal.SIGALRM)

    def postpone_or_fail(number, frame) -> None:
        remaining = started + settings.timeout * waiting.slowdown() - time.monotonic()
        if remaining > 0:
            signal.setitimer(signal.ITIMER_REAL, remaining)
        else:
            fail_test(number, frame)

    if callable(fail_test):  # With the method `thread`, there is no alarm.
        signal.signal(signal.SIGALRM, postpone_or_fail)
    return result
