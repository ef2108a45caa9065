"""Decide what happens to a replica group that drops out of every step, so that it does not drop out and heal forever.

A group drops out of a quorum's first step only after it has doubled the step's duration. Training without slow groups
at most doubles it, provided that half of the groups remain. In that case, a slow group moves to another node.
Otherwise, `DeadlineTracker` doubles the deadline until the other groups wait for it.
"""

from __future__ import annotations

from typing import NamedTuple

from launcher.common.protocol.deadline import MAX_DROP_OUTS


class DropOutStreak(NamedTuple):
    """A group's drop-outs since its latest commit."""

    drop_outs: int = 0
    largest_quorum: int = 0

    def after_drop_out(self, quorum_size: int) -> DropOutStreak:
        return DropOutStreak(self.drop_outs + 1, max(self.largest_quorum, quorum_size))

    def must_move(self, groups_ahead: int) -> bool:
        """Return True if training is faster without this group. ``groups_ahead`` have newer weights than it has."""
        is_slow = self.drop_outs >= MAX_DROP_OUTS
        half_remain = 2 * groups_ahead >= self.largest_quorum
        return is_slow and half_remain
