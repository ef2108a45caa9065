"""Read a run's current number of replica groups. `Manifest.group_size` is only the number that it started with."""

from __future__ import annotations

from operator import attrgetter

from launcher.common.events.event_types import ResizeEvent
from launcher.common.events.launcher_log import read_recent_events
from launcher.run.directory import RunDir


def read_group_count(run: RunDir, initial: int) -> int:
    """Return the size that the latest `launcher scale` set, or else ``initial``."""
    resizes: list[ResizeEvent] = []
    for path in run.path.glob(run.command_events_pattern.name):
        resizes += [event for event in read_recent_events(path) if isinstance(event, ResizeEvent)]
    return int(max(resizes, key=attrgetter("t")).replicas) if resizes else initial
