"""Notices that the ranks of a torchrun command stand still. No other replica group misses them, and the script tells
nothing.

A rank that validates or prepares data trains no step either. So it counts whether anything changes: a step, a line of
output, a collective, the line that a rank executes, what it has written, or the work of other processes that it has
started.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Sequence

from launcher.recovery.hangs.blamed_rank import RankSnapshot
from launcher.recovery.hangs.blocking_ranks import POLL_INTERVAL_SECONDS, InspectRanks

#: Looks in the time for which ranks may stand still, at least.
MIN_POLLS = 5


def watch_for_stall(
    ask_ranks: InspectRanks,
    progress: Callable[[], Hashable],
    seconds: float,
    report: Callable[[], None],
    over: threading.Event,
) -> None:
    """Tell when nothing has changed for so many seconds, at any look: neither what the ranks do, nor ``progress``,
    which also changes while they work."""
    done: Hashable = None
    doing: Hashable = None
    changed = time.monotonic()
    unchanged_looks = 0
    while not over.wait(min(POLL_INTERVAL_SECONDS, seconds / MIN_POLLS)):
        before = (done, doing)
        done = progress()
        if done == before[0]:  # else the ranks need not be asked
            doing = activity_fingerprint(ask_ranks(with_stacks=True))
        if (done, doing) != before:
            changed = time.monotonic()
            unchanged_looks = 0
            continue

        unchanged_looks += 1
        if time.monotonic() - changed >= seconds and unchanged_looks >= MIN_POLLS:  # this machine may have slept
            report()
            return


def activity_fingerprint(ranks: Sequence[RankSnapshot]) -> Hashable:
    """What changes if any of these ranks does something."""
    return tuple(
        (rank.rank, rank.trouble, rank.written, rank.main_thread_bytes, rank.works, (*rank.calls,), (*rank.stack,))
        for rank in ranks
    )
