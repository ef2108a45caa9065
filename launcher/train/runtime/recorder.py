"""Record the events of a rank for the launcher and the monitor."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from functools import cache

from launcher.common.events import as_line
from launcher.common.events.event_types import BusyEvent, Event
from launcher.common.protocol.hang_timeouts import DATA_RETRY
from launcher.common.protocol.rank_settings import RankSettings
from launcher.train.runtime import torchft_records
from launcher.train.runtime.async_writer import FLUSH_TIMEOUT_SECONDS, AsyncAppender


class Recorder:
    """Appends events to the file at ``path``, or discards them if there is no path."""

    def __init__(self, path: str | None, *, replica: int, rank: int, attempt: int) -> None:
        self.path = path
        self.replica = replica
        self.rank = rank
        self.attempt = attempt
        self.host = os.environ.get("SLURMD_NODENAME") or os.uname().nodename
        self._file = AsyncAppender(path) if path else None
        self.busy_changes = 0
        """How often a `busy` block has been entered or left, except for data retries."""
        self._activity = ""
        """The name of the innermost `busy` block."""

    def record(self, event: Event) -> None:
        """Queue an event. Disk errors are not raised."""
        if self._file is None:
            return
        event = event.with_source(replica=self.replica, rank=self.rank, attempt=self.attempt, host=self.host)
        self._file.append(as_line(event).encode())

    def flush(self, timeout: float = FLUSH_TIMEOUT_SECONDS) -> None:
        """Wait up to ``timeout`` seconds for all events to be written, as an exit does."""
        if self._file is not None:
            self._file.flush(timeout)

    @contextlib.contextmanager
    def busy(self, what: str) -> Iterator[None]:
        """Suspend hang detection during the block, for up to 30 minutes."""
        outer_activity = self._activity
        self._activity = what
        self.record(BusyEvent(what=what))
        is_work = what != DATA_RETRY
        self.busy_changes += is_work
        try:
            yield
        finally:
            self.busy_changes += is_work
            self._activity = outer_activity
            self.record(BusyEvent(what=outer_activity))

    def attach_to_torchft(self) -> None:
        """Divert torchft's structured logs from the text log to events."""
        torchft_records.forward_to_events(self.record, is_first_rank=self.rank == 0)


@cache
def recorder() -> Recorder:
    """Return this process's recorder."""
    settings = RankSettings.from_env()
    return Recorder(
        settings.events_file or None,
        replica=settings.replica,
        rank=int(os.environ.get("RANK", "0")),
        attempt=settings.attempt,
    )
