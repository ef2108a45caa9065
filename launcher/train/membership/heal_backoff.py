"""Decide how long a replica group whose heals keep failing stays out of the quorum.

All other groups wait during a heal, so a failed heal wastes their time. The policy maintains these invariants:

1. The first failure is retried at once, and so is any failure until they have cost `FREE_STALL_SECONDS` in total.
2. When any other retry starts, the failures have taken at most `MAX_STALL_FRACTION` of the time since the first one.
   This holds across restarts and requeues, and time spent in Slurm's queue is not saved up for later retries.
3. The wait never exceeds what invariant 2 requires, whatever the clocks of different nodes show.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from launcher.common.events.event_types import Event, ExitEvent, HealingEvent

#: Largest fraction of their time that the other groups may spend waiting for heals that keep failing.
MAX_STALL_FRACTION = 0.2
#: Failed heals are retried without a backoff until they have stalled the other groups for this long.
FREE_STALL_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class HealStreak:
    """A group's heals since its latest successful one. The field names are those of the ``healing`` event."""

    tries: int = 0
    stalled: float = 0.0
    """Seconds for which these heals made the other groups wait."""
    retry_at: float = 0.0
    """Unix time from which the stalls amount to at most `MAX_STALL_FRACTION` of the elapsed time."""

    def after_start(self, now: float) -> HealStreak:
        return replace(self, tries=self.tries + 1, retry_at=now + self._remaining_seconds(now))

    def after_stall(self, seconds: float) -> HealStreak:
        return replace(self, stalled=self.stalled + seconds, retry_at=self.retry_at + seconds / MAX_STALL_FRACTION)

    def backoff_seconds(self, now: float) -> float:
        """Return the wait before the next heal, assuming that all heals so far failed."""
        return self._remaining_seconds(now) if self.tries > 1 and self.stalled > FREE_STALL_SECONDS else 0.0

    def _remaining_seconds(self, now: float) -> float:
        """Return the time until `retry_at`, limited in case another node's clock set that."""
        return min(max(0.0, self.retry_at - now), self.stalled / MAX_STALL_FRACTION - self.stalled)


def streak_from_events(events: Iterable[Event]) -> HealStreak:
    """Restore a group's streak. An unfinished heal lasts until its attempt exits."""
    streak = HealStreak()
    unfinished: Event | None = None
    for event in events:
        if isinstance(event, HealingEvent):
            streak = HealStreak(event.tries, event.stalled, event.retry_at)
            unfinished = None if event.ended else event
        elif isinstance(event, ExitEvent) and unfinished and event.attempt == unfinished.attempt:
            streak, unfinished = streak.after_stall(max(0.0, event.t - unfinished.t)), None
    return streak
