"""Decide what follows a try of a step whose summed gradient is infinite or NaN. This module does no I/O.

The cause is either the training itself, such as the data or the learning rate, or a faulty GPU. A step gets up to three
tries to tell them apart, which needs no deterministic kernels:

1. The first try is an ordinary step, and only the sum is checked.
2. In the second try, each group also checks the gradient of its own share. A finite sum is committed.
3. If only some shares were non-finite, the third try passes each share on to the next group. A group whose result was
   non-finite for a share that another group computed as finite is faulty, and moves to another node.

If no group is at fault, the update is skipped, up to ``--max-skipped-steps`` times in a row. Beyond that, the run
stops. The second try is repeated if the shares have changed since, or if a group has no result from it.

Invariants:

- The groups of a quorum use the same shares and reach the same verdict. Both depend only on the reports and results
  that all groups have exchanged, so a group that has just joined needs no history.
- A non-finite sum never reaches the optimizer.
- A group moves only if another group got a finite result from the same input. One group moves at a time, so the state
  of the run survives.
- One faulty group among healthy ones never causes a skip or a stop. A group that trains alone cannot be checked.
- While the members and the shares stay the same, a step needs at most three tries to commit, stop or move a group.

Checkpoints do not store the count of skipped steps, so it restarts at 0 when a run loads one. That can delay the stop,
but it cannot change the weights. Steps are numbered from 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple


class Action(Enum):
    """What all replica groups do after a retry."""

    COMMIT = auto()
    ROTATE = auto()
    """Fail the step, and rotate the shares for the next try."""
    MOVE = auto()
    """Fail the step, and repeat it without the suspect, which moves to another node."""
    SKIP = auto()
    STOP = auto()


@dataclass(frozen=True, slots=True)
class RetryVerdict:
    """The decision after a retry."""

    action: Action
    suspect: int | None = None
    """For `Action.MOVE`, the index of the faulty group among the participants."""


class GroupReport(NamedTuple):
    """A group's history of the current step, which the groups exchange in each new quorum. All fields are integers."""

    replica: int
    has_failed: int
    """1 if the summed gradient of this step has been non-finite."""
    skipped: int
    """Number of steps in a row that were skipped immediately before this step."""
    share_start: int = 0
    share_stop: int = 0
    share_stride: int = 0
    """The share that the group computed in the second try. The stride is 0 if the group has no result from that try."""
    is_share_infinite: int = 0

    @property
    def share(self) -> range | None:
        return range(self.share_start, self.share_stop, self.share_stride) if self.share_stride else None


class TryResult(NamedTuple):
    """A group's result of a retry. Each field is 1 if that gradient is infinite or NaN on any rank, and otherwise 0."""

    is_share_infinite: int
    is_sum_infinite: int


class RetryState:
    """One replica group's history of non-finite gradients. All ranks of the group hold the same state."""

    def __init__(self, replica: int, max_skipped: int) -> None:
        self._replica = replica
        self._max_skipped = max_skipped
        self._failed_step = -1
        self._skipped = range(0)
        """The latest run of consecutive skipped steps."""
        self._second_try: tuple[int, range, int] | None = None
        """The step, this group's share and its `TryResult.is_share_infinite` in the latest second try."""
        self._reports: Sequence[GroupReport] = ()
        """The reports of the current quorum."""
        self._shares: Sequence[range] = ()
        """The shares of the current retry, before any rotation."""
        self._is_rotated = False

    # -- History ---------------------------------------------------------------------------------

    def has_failed(self, step: int) -> bool:
        """Return True if ``step`` has had a non-finite gradient, so that its next try is a retry."""
        return step == self._failed_step

    def record_failure(self, step: int) -> None:
        self._failed_step = step

    def skipped_before(self, step: int) -> int:
        """Count the consecutive skipped steps immediately before ``step``."""
        return len(self._skipped) if self._skipped.stop == step else 0

    def record_skip(self, step: int) -> None:
        self._skipped = range(step - self.skipped_before(step), step + 1)

    # -- In each new quorum ----------------------------------------------------------------------

    def report(self, step: int) -> GroupReport:
        history = self._replica, int(self.has_failed(step)), self.skipped_before(step)
        if self._second_try is None or self._second_try[0] != step:
            return GroupReport(*history)
        _, share, is_infinite = self._second_try
        return GroupReport(*history, share.start, share.stop, share.step, is_infinite)

    def merge(self, step: int, reports: Sequence[GroupReport]) -> None:
        """Combine the histories in ``reports``, which are in participant order."""
        self._reports = reports
        if any(report.has_failed for report in reports):
            self.record_failure(step)
        self._skipped = range(step - max(report.skipped for report in reports), step)

    @property
    def replicas(self) -> list[int]:
        """The replica numbers in participant order."""
        return [report.replica for report in self._reports]

    # -- In each retry ---------------------------------------------------------------------------

    def assign_shares(self, shares: Sequence[range]) -> tuple[range, ...]:
        """Start a retry, and rotate the ordinary ``shares`` if that is due."""
        self._shares = shares
        self._is_rotated = len(shares) > 1 and [report.share for report in self._reports] == list(shares)
        return (shares[-1], *shares[:-1]) if self._is_rotated else tuple(shares)

    def decide(self, step: int, group: int, results: Sequence[TryResult]) -> RetryVerdict:
        """Return the verdict on a retry, and remember participant ``group``'s result."""
        self._second_try = None
        if (suspect := self._find_suspect(results)) is not None:
            return RetryVerdict(Action.MOVE, suspect)
        if not any(result.is_sum_infinite for result in results):
            return RetryVerdict(Action.COMMIT)

        # Rotating reveals nothing if every share is non-finite, or if finite shares overflow when they are added.
        if not self._is_rotated and len({result.is_share_infinite for result in results}) > 1:
            self._second_try = step, self._shares[group], results[group].is_share_infinite
            return RetryVerdict(Action.ROTATE)
        return RetryVerdict(Action.SKIP if self.skipped_before(step) < self._max_skipped else Action.STOP)

    def _find_suspect(self, results: Sequence[TryResult]) -> int | None:
        """Find the participant that most often failed where another got a finite result."""
        sums = [result.is_sum_infinite for result in results]
        if any(sums) and not all(sums):  # All groups received the same sum, so this group's copy is corrupt.
            return sums.index(1)
        if not self._is_rotated:
            return None

        strikes = [0] * len(results)
        for group, result in enumerate(results):
            previous_group = (group - 1) % len(results)  # It computed the same share in the second try.
            if result.is_share_infinite != self._reports[previous_group].is_share_infinite:
                strikes[group if result.is_share_infinite else previous_group] += 1
        return strikes.index(max(strikes)) if any(strikes) else None
