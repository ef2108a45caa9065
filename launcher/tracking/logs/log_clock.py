"""Estimate how far the timestamps of a log are ahead of the monitor's clock, as they are in another time zone."""

from __future__ import annotations

import time
from pathlib import Path

from launcher.common.files import read_last_bytes
from launcher.common.timestamps import time_in
from launcher.tracking.logs.line_prefixes import (
    DAY_SECONDS,
    QUARTER_HOUR_SECONDS,
    TIMESTAMP_SEARCH_BYTES,
    PrefixStripper,
)

#: Clock offsets up to this size are ignored.
CLOCK_TOLERANCE_SECONDS = 5.0
#: A log's last timestamp is searched for in this many bytes at its end.
_TAIL_BYTES = 1 << 16


class LogClock:
    """Compares a log's last timestamp with its mtime, which has no time zone.

    The mtime of a copy is unrelated to its lines, so a difference counts only if it is a multiple of a quarter hour, or
    if the timestamp would otherwise be in the future.
    """

    def __init__(self, path: Path) -> None:
        self.offset = 0.0
        """Seconds by which the log's timestamps are ahead."""
        self._path = path
        self._is_zone_known = False

    def update(self) -> None:
        """Estimate the offset again after the log has grown. Raises OSError if the log is missing."""
        if self._is_zone_known:
            return
        modified_at = self._path.stat().st_mtime
        tail = PrefixStripper(modified_at)(read_last_bytes(self._path, _TAIL_BYTES))
        times = (time_in(line[:TIMESTAMP_SEARCH_BYTES].decode(errors="replace")) for line in tail.splitlines()[::-1])
        logged_at = next(filter(None, times), None)
        if logged_at is None:
            return

        difference = logged_at - modified_at
        zone = round(difference / QUARTER_HOUR_SECONDS) * QUARTER_HOUR_SECONDS
        ahead = logged_at - time.time()
        if abs(zone) < DAY_SECONDS and abs(difference - zone) <= CLOCK_TOLERANCE_SECONDS:
            self.offset = zone
            self._is_zone_known = True
        elif self.offset + CLOCK_TOLERANCE_SECONDS < ahead < DAY_SECONDS:
            self.offset = round(ahead, 3)
