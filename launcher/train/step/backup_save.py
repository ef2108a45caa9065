"""Keep the weights in a second replica group while the first one saves a run's last checkpoint.

``test_backup_save.py`` checks these invariants:

1. The second group stays until the checkpoint is listed, or else it saves the checkpoint itself.
2. It writes nothing if no group is lost and the first group saves in time.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from launcher.train.exchange.peer_watch import PeerWatch
from launcher.train.quorum.collectives import max_over_ranks
from launcher.train.runtime.background_read import BackgroundRead

POLL_INTERVAL_SECONDS = 0.25


def wait_for_first_group(step: int, latest_saved: Callable[[], int], peers: PeerWatch | None, seconds: float) -> bool:
    """Return True once ``step`` is saved, or False if this group must save it. All ranks must call this.

    The first group stays connected while it saves. ``peers`` is None if the connections have already failed.
    """
    saved_step = BackgroundRead(latest_saved, 0)
    deadline = time.monotonic() + seconds
    while True:
        saver_may_be_gone = peers is None or peers.has_lost_member or peers.all_have_left
        gives_up = saver_may_be_gone or time.monotonic() > deadline
        is_saved, any_gives_up = max_over_ranks(saved_step.refresh() >= step, gives_up)
        if is_saved or any_gives_up:
            return bool(is_saved)
        time.sleep(POLL_INTERVAL_SECONDS)
