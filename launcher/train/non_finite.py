"""Decide whether a step with a non-finite gradient is repeated, skipped or ends the run.

1. The step is repeated once, because a faulty GPU may have caused it.
2. If the gradient is still non-finite, the optimizer update is skipped, up to ``--max-skipped-steps`` times in a row.
3. Beyond that limit, the run stops. With LocalSGD and DiLoCo, only the affected group exits and restarts.

All replica groups must make the same decision, including one that has just joined. They therefore exchange their
history in every step. Checkpoints do not store it, so the count restarts at 0 when a run loads one. That can delay the
stop, but it cannot change the weights.
"""

from __future__ import annotations

import torch


class NonFiniteSteps:
    """Tracks the latest step with a non-finite gradient, and how many steps in a row were skipped for that reason.

    Steps are numbered from 0.
    """

    def __init__(self, max_skipped: int) -> None:
        self.max_skipped = max_skipped
        self._failed_step = -1
        self._skipped = range(0)
        """The latest run of consecutive skipped steps."""

    def has_failed(self, step: int) -> bool:
        """Return True if ``step`` is the latest step that was recorded as having a non-finite gradient."""
        return step == self._failed_step

    def record_failure(self, step: int) -> None:
        """Remember ``step`` as the latest step with a non-finite gradient."""
        self._failed_step = step

    def skipped_before(self, step: int) -> int:
        """Return the length of the latest run of skipped steps if it ends immediately before ``step``, or else 0."""
        return len(self._skipped) if self._skipped.stop == step else 0

    def record_skip(self, step: int) -> None:
        """Add ``step`` to the run of consecutive skipped steps, or start a new run with it."""
        self._skipped = range(step - self.skipped_before(step), step + 1)

    def history(self, step: int, group: int, groups: int) -> torch.Tensor:
        """Return this group's history at ``step`` as a table that can be summed across groups and passed to `merge`.

        The table has ``groups`` rows. Row ``group`` contains ``(has_failed, skipped_before)``, and the others are zero.
        """
        table = torch.zeros(groups, 2, dtype=torch.int64)
        table[group] = torch.tensor([self.has_failed(step), self.skipped_before(step)])
        return table

    def merge(self, step: int, histories: torch.Tensor) -> None:
        """Adopt the largest failure flag and skip count for ``step`` from ``histories``, which has a row per group.

        ``histories`` is the sum of every group's `history`.
        """
        has_failed, skipped = histories.amax(dim=0).tolist()
        if has_failed:
            self.record_failure(step)
        self._skipped = range(step - skipped, step)
