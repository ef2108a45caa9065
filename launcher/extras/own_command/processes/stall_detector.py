"""Detect that the ranks of a command without torchft have stalled.

Such a command has no peer replica group that would notice, and its script reports nothing. A lack of steps is not
enough, because ranks may be validating or preparing data. Any change therefore counts as activity: a step, a line of
output, a collective, the line being executed, bytes written, or CPU use by child processes.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Hashable, Sequence

from launcher.common.protocol.hang_timeouts import HANG_TIMEOUT_SECONDS
from launcher.node.hangs.blamed_rank import RankSnapshot
from launcher.node.hangs.blocking_ranks import POLL_INTERVAL_SECONDS, InspectRanks, LoggedProgress

#: Minimum number of polls of the logs within the timeout, and of inspections without a change before it can expire.
MIN_POLLS = 5
#: Minimum number of inspections within the timeout while the logs show no progress. This bounds the delay to 4%.
MIN_INSPECTIONS = 25


class IdleTimer:
    """Measures how long the ranks have shown no activity."""

    def __init__(
        self, inspect_ranks: InspectRanks, read_progress: Callable[[], LoggedProgress], interval: float
    ) -> None:
        """Start the timer. ``interval`` is the time between two reads of the logs."""
        self.idle_seconds = 0.0
        self.idle_inspections = 0
        """The number of consecutive inspections that found no change."""
        self._inspect_ranks = inspect_ranks
        self._read_progress = read_progress
        self._interval = interval
        self._marker: Hashable = None
        self._activity: Hashable = None
        """The latest `activity_fingerprint`, or None while the logs show progress."""
        self._updated_at = self._read_at = time.monotonic()

    def update(self, *, must_read_logs: bool) -> None:
        """Update the idle time from the logs and the ranks.

        The first inspection has nothing to differ from, so the idle time then counts from the last progress.
        """
        now = time.monotonic()
        # A much longer gap means that this process was suspended, probably along with the ranks.
        self.idle_seconds += min(now - self._updated_at, POLL_INTERVAL_SECONDS + self._interval)
        self._updated_at = now
        if must_read_logs or now >= self._read_at + self._interval:
            progress = self._read_progress()
            unread_seconds = now - self._read_at
            self._read_at = now
            if progress.marker != self._marker:
                # The timestamp may come from another machine's clock, so it counts only if it is plausible.
                age = time.time() - progress.t
                self.idle_seconds = age if 0 < age < min(unread_seconds, 2 * self._interval) else 0.0
                self._marker = progress.marker
                self._activity = None
                self.idle_inspections = 0
                return
        elif self._activity is None:
            return

        previous = self._activity
        self._activity = activity_fingerprint(self._inspect_ranks(with_stacks=True))
        self.idle_inspections += 1
        if previous not in (None, self._activity):
            self.idle_seconds = 0.0
            self.idle_inspections = 0


def watch_for_stall(
    inspect_ranks: InspectRanks,
    read_progress: Callable[[], LoggedProgress],
    timeout: float,
    report: Callable[[], None],
    over: threading.Event,
) -> bool:
    """Return True once the ranks have been idle for ``timeout`` seconds.

    ``report`` is called once for each stall that lasts `HANG_TIMEOUT_SECONDS`. With a ``timeout`` of 0, stalls are only
    reported.
    """
    interval = min(POLL_INTERVAL_SECONDS, timeout / MIN_POLLS) if timeout else HANG_TIMEOUT_SECONDS
    timeout = timeout or math.inf
    tick = interval / max(1, math.ceil(round(MIN_INSPECTIONS * interval / timeout, 3)))
    timer = IdleTimer(inspect_ranks, read_progress, interval)
    is_reported = False
    while True:
        remaining = timeout - timer.idle_seconds
        if over.wait(remaining if 0 < remaining < tick else tick):
            return False
        is_due = remaining <= tick
        timer.update(must_read_logs=is_due)
        if is_due and timer.idle_seconds >= timeout and timer.idle_inspections >= MIN_POLLS:
            return True
        was_reported = is_reported
        is_reported = timer.idle_seconds >= HANG_TIMEOUT_SECONDS
        if is_reported and not was_reported:
            report()


def activity_fingerprint(ranks: Sequence[RankSnapshot]) -> Hashable:
    """Return a value that changes when the ranks show any activity."""
    return tuple(
        (
            rank.rank,
            rank.trouble,
            rank.written,
            rank.main_thread_bytes,
            rank.busy_polls,
            tuple(rank.calls),
            tuple(rank.stack),
        )
        for rank in ranks
    )
