"""A virtual clock. Blocking code runs in greenlets, one at a time and in a fixed order, so a seed gives one history."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable

from greenlet import getcurrent, greenlet

START = 1.8e9


class Clock:
    """Replaces the module `time` in the code under test."""

    def __init__(self) -> None:
        self.now = START
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._blocked: dict[greenlet, tuple[Callable[[], object], float]] = {}
        self._main = getcurrent()

    def time(self) -> float:
        return self.now

    monotonic = perf_counter = time

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (self.now + seconds, next(self._order), action))

    def spawn(self, work: Callable[[], object]) -> greenlet:
        process = greenlet(work, self._main)
        self._blocked[process] = (lambda: True), math.inf
        return process

    def kill(self, process: greenlet) -> None:
        """End a process that is not the running one."""
        self._blocked.pop(process, None)
        process.throw()

    def sleep(self, seconds: float) -> None:
        process = getcurrent()
        self.after(seconds, lambda: process.dead or process.switch())
        self._main.switch()

    def wait(self, condition: Callable[[], object], timeout: float = math.inf) -> bool:
        """Block the running process until ``condition`` holds or the timeout expires, and return the condition."""
        if not condition():
            self._blocked[getcurrent()] = condition, self.now + timeout
            self._main.switch()
        return bool(condition())

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Advance for ``seconds``, or return True as soon as ``until`` holds. A periodic timer must be pending."""
        end = self.now + seconds
        while self.now < end:
            while ready := [each for each, (holds, at) in self._blocked.items() if at <= self.now or holds()]:
                for process in ready:
                    if self._blocked.pop(process, None):
                        process.switch()
            if until():
                return True
            self.now, _, action = heapq.heappop(self._timers)
            action()
        return False
