"""Track when the guardian last tried each action. A failed action has no event, so the run's state lacks it."""

from __future__ import annotations

from launcher.tracking.state.group_state import AttemptState, GroupStatus


class RetryTable:
    """The times of one guardian's failed actions. A failure counts until its group starts another attempt."""

    def __init__(self) -> None:
        self._failures: dict[int, tuple[AttemptState, dict[str, float]]] = {}

    def record_failure(self, group: GroupStatus, kind: str, t: float) -> None:
        self._failures[group.replica] = group.latest_attempt, {**self._failure_times(group), kind: t}

    def tried_at(self, group: GroupStatus) -> dict[str, float]:
        """Return when each kind of action was last tried for the group's latest attempt."""
        recorded = group.latest_attempt.action_times
        return recorded | {kind: max(t, recorded.get(kind, t)) for kind, t in self._failure_times(group).items()}

    def _failure_times(self, group: GroupStatus) -> dict[str, float]:
        attempt, times = self._failures.get(group.replica, (None, {}))
        return times if attempt is group.latest_attempt else {}
