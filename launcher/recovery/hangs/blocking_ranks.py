"""Looks now and then whether the ranks of a replica group wait for one of them.

Nothing else tells: if one rank is slow, all have the same steps. And if the run has one replica group, no other one
misses it when a rank hangs. A look reads only what torch has noted anyway, and the ranks do not stop for it.
"""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace

from launcher.recovery.hangs import blamed_rank
from launcher.recovery.hangs.blamed_rank import Blame, RankFault, RankSnapshot

#: Seconds between two looks.
POLL_INTERVAL_SECONDS = 60.0
#: Seconds in one collective after which it is a hang. A rank may compile, or read a checkpoint, for longer than the
#: others.
HANG_TIMEOUT_SECONDS = 300.0
#: Looks that find the others waiting for a slow rank are enough to learn in which line it usually is then. Most looks
#: for that, and seconds between them: a step may take as long as all of them.
REQUIRED_SAMPLES, MAX_SAMPLE_POLLS, SAMPLE_INTERVAL_SECONDS = 15, 200, 0.07

InspectRanks = Callable[..., Sequence[RankSnapshot]]
"""What all ranks do; with their stacks if ``with_stacks`` is true."""


def watch_for_blocking_rank(
    ask_ranks: InspectRanks,
    report: Callable[[Blame | None], None],
    over: threading.Event,
    progress: Callable[[], Hashable] | None = None,
) -> None:
    """Report for which rank the others wait, whenever that changes. With ``progress``, which changes while they work,
    they are asked only once they do nothing, and no slow one is named: on a GPU, a look can end the recording of a CUDA
    graph with an error. None: they are asked at any time."""
    reported: tuple[RankFault, int] | None = None
    done: Hashable = None
    changed = time.monotonic()
    while not over.wait(POLL_INTERVAL_SECONDS):
        if progress and done != (done := progress()):
            changed = time.monotonic()
        may_ask = not progress or time.monotonic() - changed > HANG_TIMEOUT_SECONDS
        blamed = find_blocking_rank(ask_ranks, include_slow=not progress) if may_ask else None
        now = (blamed.fault, blamed.ranks[0].rank) if blamed else None
        if now == reported:
            continue

        if blamed and blamed.fault is RankFault.SLOW:
            blamed = sample_slow_line(blamed, ask_ranks)
        if over.is_set():
            return  # they end, and wait for each other because of that
        report(blamed)
        reported = now


def find_blocking_rank(ask_ranks: InspectRanks, *, include_slow: bool = True) -> Blame | None:
    """The rank for which the others wait; None if there is none. Of a slow one, the line is not known yet."""
    ranks = ask_ranks(with_stacks=False)
    if blamed_rank.detect_hang(ranks, time.time(), HANG_TIMEOUT_SECONDS):
        return blamed_rank.detect_hang(ask_ranks(with_stacks=True), time.time(), HANG_TIMEOUT_SECONDS)
    return blamed_rank.detect_slow_rank(ranks) if include_slow else None


def sample_slow_line(slow: Blame, ask_ranks: InspectRanks) -> Blame:
    """What is known of a slow rank, with the line in which it was most often while the others waited for it."""
    seen = list[RankSnapshot]()
    for _ in range(MAX_SAMPLE_POLLS):
        if len(seen) == REQUIRED_SAMPLES:
            break
        ranks = ask_ranks(with_stacks=True)
        blamed = blamed_rank.blame_absent(ranks, ranks)
        seen += [rank for rank in (blamed.ranks if blamed else ()) if rank.rank == slow.ranks[0].rank]
        time.sleep(SAMPLE_INTERVAL_SECONDS)

    if not seen:
        return slow
    usual_line = statistics.mode(rank.line for rank in seen)
    return replace(slow, ranks=[next(rank for rank in seen if rank.line == usual_line)])
