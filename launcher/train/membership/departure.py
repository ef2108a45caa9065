"""The rules by which a replica group stays in the run or leaves it."""

from enum import Enum, auto
from typing import NamedTuple

#: The index in the quorum of the group that keeps its state while the first one saves the last checkpoint.
BACKUP_PARTICIPANT = 1


class Departure(Enum):
    """Whether this replica group stays in the run, leaves it, or leaves as the last group and must save."""

    STAYS = auto()
    LEAVES = auto()
    """Other groups continue training, or this group has no state that needs saving."""
    LEAVES_AS_BACKUP = auto()
    """All groups leave, and this one keeps its state until the first one has saved it."""
    LEAVES_LAST = auto()
    """No group is known to continue training, so this group saves a checkpoint."""
    LEAVES_BETWEEN_SYNCS = auto()
    """With LocalSGD and DiLoCo, this group cannot determine whether the members of its latest sync still train."""


class DepartureFacts(NamedTuple):
    """What the ranks of a group have agreed on. The fields with defaults are gathered only before a new quorum."""

    has_trained: bool
    syncs_every_step: bool
    is_cut_off: bool
    must_leave: bool = False
    is_finished: bool = False
    is_alone: bool = False
    all_leave: bool | None = None
    """The result of the vote on leaving, or None if no vote was possible."""
    participant: int = 0
    """The group's index in a quorum whose groups all leave."""
    is_cancelled: bool = False

    @property
    def depends_on_cancellation(self) -> bool:
        """True if the decision needs `is_cancelled`, which costs a collective."""
        if self.is_finished or self.is_alone:
            return False
        has_voted = self.all_leave is not None
        return self.must_leave and self.has_trained and not has_voted


def choose_departure(facts: DepartureFacts) -> Departure:
    """Decide whether a group leaves the run now.

    The first matching rule applies:

    1. The group has a fatal error, or has to leave and got no quorum. It leaves, as the last group if it has trained,
       because it cannot determine whether others are still training.
    2. No new quorum is needed. It stays: leaving is deferred until all groups request a quorum,
       so that no step fails.
    3. It was not signaled to leave, and has not detected that the run is finished. It stays. A group checks for a
       finished run only before its first quorum, while it trains alone, and after it dropped out.
    4. The run is finished, or the group has not trained. It leaves.
    5. It is the only group. It leaves as the last group.
    6. The groups voted on leaving. It leaves. If all leave, the first acts as the last group, with a backup.
    7. No vote was possible, and the run is cancelled. Every group leaves as the last group.
    8. No vote was possible because a step failed. It stays until the next quorum shows whether it is the last
       group. With LocalSGD and DiLoCo, it leaves between syncs instead.
    """
    if facts.is_cut_off:
        return Departure.LEAVES_LAST if facts.has_trained else Departure.LEAVES
    if not (facts.must_leave or facts.is_finished):
        return Departure.STAYS
    if facts.is_finished or not facts.has_trained:
        return Departure.LEAVES
    if facts.is_alone:
        return Departure.LEAVES_LAST
    if facts.all_leave and facts.participant == 0:
        return Departure.LEAVES_LAST
    if facts.all_leave and facts.participant == BACKUP_PARTICIPANT:
        return Departure.LEAVES_AS_BACKUP
    if facts.all_leave is not None:
        return Departure.LEAVES
    if facts.is_cancelled:
        return Departure.LEAVES_LAST
    return Departure.STAYS if facts.syncs_every_step else Departure.LEAVES_BETWEEN_SYNCS
