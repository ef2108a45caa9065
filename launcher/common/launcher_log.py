"""What the launcher of a replica group writes: lines of its log, and events."""

from __future__ import annotations

import contextlib
import sys
import time
from pathlib import Path
from typing import IO

from launcher.common.events import Event, append_events, read_events

#: Bytes at the end of a group's events that are read.
RECENT_EVENTS_BYTES = 4 << 20


def log_line(line: str, stream: IO[str] | None = None) -> None:
    """One line in the task's log, ``[2025-07-16 13:51:42] …``."""
    print(f"[{time.strftime('%Y-%m-%d %H:%M:%S')}] {line}", file=stream, flush=True)


def log_error(line: str) -> None:
    """One line in the task's error log."""
    log_line(line, sys.stderr)


def record_event(path: Path, kind: str, *, replica: int, **fields: object) -> None:
    """Append an event."""
    try:
        append_events(path, Event(t=time.time(), kind=kind, replica=replica, fields=fields))
    except OSError as error:
        log_error(f"an event was lost: {error}")


def read_recent_events(events: Path) -> list[Event]:
    """The newest events of a group, of all its attempts."""
    with contextlib.suppress(OSError), events.open("rb") as file:
        file.seek(max(0, events.stat().st_size - RECENT_EVENTS_BYTES))
        return list(read_events(file.read()))
    return []
