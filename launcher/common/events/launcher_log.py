"""Write and read the events of a replica group's launcher."""

from __future__ import annotations

from pathlib import Path

from launcher.common.events import append_events, read_events
from launcher.common.events.event_types import OMITTED, Event
from launcher.common.files import read_last_bytes
from launcher.common.logs import logger

#: How much of the end of an event log `read_recent_events` reads.
RECENT_EVENTS_BYTES = 4 << 20


def record_event(path: Path, event: Event, *, replica: int, attempt: int = OMITTED, host: str = OMITTED) -> None:
    try:
        append_events(path, event.with_source(replica=replica, attempt=attempt, host=host))
    except OSError as error:
        logger.warning(f"could not record an event: {error}")


def read_recent_events(events: Path) -> list[Event]:
    """Return the events at the end of an event log, from any attempt."""
    return list(read_events(read_last_bytes(events, RECENT_EVENTS_BYTES)))
