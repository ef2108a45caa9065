"""Merge the metrics that all replica groups log into one sequence, which W&B draws as the curves of the run."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from typing import NamedTuple

from launcher.common.events.event_types import MetricsEvent, ValidationEvent

#: Number of recent entries to keep. A restarted monitor can fill a gap of this size in W&B.
MAX_LOGGED_STEPS = 5000


class _Entry(NamedTuple):
    sequence_number: int
    quorum_id: int
    event: MetricsEvent | ValidationEvent


def _awaits_callbacks(event: MetricsEvent | ValidationEvent) -> bool:
    return isinstance(event, MetricsEvent) and event.awaits_callbacks


@dataclass(slots=True)
class LoggedSteps:
    """Keeps the first report of each step, and replaces it if the step is trained again."""

    count: int = 0
    """Number of events that were accepted so far."""
    _entries: dict[tuple[int, str | None], _Entry] = field(default_factory=dict)
    """By step and validation set, in the order of acceptance."""

    def try_add(self, event: MetricsEvent | ValidationEvent, quorum_id: int) -> bool:
        """Add an event of a group in the given quorum, unless another group has already reported that result."""
        key = int(event.step), event.dataset if isinstance(event, ValidationEvent) else None
        if known := self._entries.get(key):
            is_from_later_quorum = quorum_id > known.quorum_id
            is_repeated_by_group = event.replica == known.event.replica and event.t > known.event.t
            adds_callbacks = _awaits_callbacks(known.event) and not _awaits_callbacks(event)
            if not (is_from_later_quorum or is_repeated_by_group or adds_callbacks):
                return False
            del self._entries[key]

        self.count += 1
        self._entries[key] = _Entry(self.count, quorum_id, event)
        if len(self._entries) > MAX_LOGGED_STEPS:
            del self._entries[next(iter(self._entries))]
        return True

    def events_since(self, count: int) -> list[MetricsEvent | ValidationEvent]:
        """Return the events that were accepted since `count` had the given value."""
        new = itertools.takewhile(lambda entry: entry.sequence_number > count, reversed(self._entries.values()))
        return [entry.event for entry in new][::-1]
