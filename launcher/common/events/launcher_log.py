"""Log lines and events that the launcher of a replica group writes."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import IO

from launcher.common.events import append_events, read_events
from launcher.common.events.event_types import OMITTED, Event
from launcher.common.files import read_last_bytes

#: How much of the end of an event log `read_recent_events` reads.
RECENT_EVENTS_BYTES = 4 << 20


def log_line(line: str, stream: IO[str] | None = None) -> None:
    """Print a timestamped line (``[2025-07-16 13:51:42] …``), by default to the task's stdout."""
    print(f"[{time.strftime('%Y-%m-%d %H:%M:%S')}] {line}", file=stream, flush=True)


def log_error(line: str) -> None:
    """Print a timestamped line to the task's stderr."""
    log_line(line, sys.stderr)


def record_event(path: Path, event: Event, *, replica: int, attempt: int = OMITTED, host: str = OMITTED) -> None:
    """Append an event to ``path``. Write errors are logged, not raised."""
    try:
        append_events(path, event.with_source(replica=replica, attempt=attempt, host=host))
    except OSError as error:
        log_error(f"could not record an event: {error}")


def read_recent_events(events: Path) -> list[Event]:
    """Return the events in the last 4 MiB of an event log, from any attempt, or [] if it is unreadable."""
    return list(read_events(read_last_bytes(events, RECENT_EVENTS_BYTES)))
