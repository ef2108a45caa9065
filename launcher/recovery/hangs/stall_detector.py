"""Detect that the ranks of a command without torchft have stalled.

Such a command has no peer replica group that would notice, and its script reports nothing. A lack of steps is not
enough, because ranks may be validating or preparing data. Any change therefore counts as activity: a step, a line of
output, a collective, the line being executed, bytes written, or CPU use by child processes.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Sequence

from launcher.recovery.hangs.blamed_rank import RankSnapshot
from launcher.recovery.hangs.blocking_ranks import POLL_INTERVAL_SECONDS, InspectRanks

#: Minimum number of consecutive polls without a change before a stall is reported.
MIN_POLLS = 5


def watch_for_stall(
    inspect_ranks: InspectRanks,
    progress: Callable[[], Hashable],
    seconds: float,
    report: Callable[[], None],
    over: threading.Event,
) -> None:
    """Poll the ranks until they have shown no activity for ``seconds``, then call ``report`` once and return.

    A stall must also last for `MIN_POLLS` polls. If ``over`` is set first, this returns without a report. ``progress``
    returns a value that changes while the ranks are working. While it is constant, the ranks and their stacks are
    polled too.
    """
    last_progress: Hashable = None
    activity: Hashable = None
    changed_at = time.monotonic()
    unchanged_polls = 0
    while not over.wait(min(POLL_INTERVAL_SECONDS, seconds / MIN_POLLS)):
        before = (last_progress, activity)
        last_progress = progress()
        if last_progress == before[0]:  # Otherwise there is no need to inspect the ranks.
            activity = activity_fingerprint(inspect_ranks(with_stacks=True))
        if (last_progress, activity) != before:
            changed_at = time.monotonic()
            unchanged_polls = 0
            continue

        unchanged_polls += 1
        # Count polls as well as time, because this machine may have been suspended.
        if time.monotonic() - changed_at >= seconds and unchanged_polls >= MIN_POLLS:
            report()
            return


def activity_fingerprint(ranks: Sequence[RankSnapshot]) -> Hashable:
    """Return a value that changes with the ranks' responsiveness, collectives, main stacks and activity counters."""
    return tuple(
        (rank.rank, rank.trouble, rank.written, rank.main_thread_bytes, rank.works, (*rank.calls,), (*rank.stack,))
        for rank in ranks
    )
