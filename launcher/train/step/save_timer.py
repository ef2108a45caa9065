"""Measure the time since a run last saved, for a ``checkpoint.interval`` that is a duration.

A timer only requests a save. The request is part of the step's messages, so all groups get the same step.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from launcher.checkpoints.on_disk import METADATA_FILE, list_checkpoints
from launcher.run.directory import RunDir
from launcher.train.runtime.background_read import BackgroundRead


class SaveTimer:
    """Counts from the latest request. After a restart, it counts from a time on disk, so failures do not reset it."""

    def __init__(self, seconds: float, read_saved_at: Callable[[], float]) -> None:
        """``read_saved_at`` returns the Unix time of the latest save, and may block or raise OSError."""
        self._seconds = seconds
        self._read_saved_at = read_saved_at
        self._inherited_start = BackgroundRead(self._read_start, math.inf)
        self._started_at = math.inf
        self._has_restarted = False

    def _read_start(self) -> float:
        saved_at = self._read_saved_at()
        return time.monotonic() - (time.time() - saved_at)

    def poll(self) -> bool:
        """Return whether a save is due. The first call starts the timer, because other groups save during a startup."""
        now = time.monotonic()
        if self._started_at == math.inf:
            self._started_at = now
            self._inherited_start.refresh(wait=False)
        start = self._started_at if self._has_restarted else min(self._started_at, self._inherited_start.latest)
        return now - start >= self._seconds

    def restart(self) -> None:
        self._started_at = time.monotonic()
        self._has_restarted = True


def read_last_save_time(run: RunDir) -> float:
    """Return when the latest checkpoint was written or, without one, when the run's first group joined."""
    checkpoints = list_checkpoints(run.checkpoints)
    file = checkpoints[-1][1] / METADATA_FILE if checkpoints else run.signature
    return file.stat().st_mtime
