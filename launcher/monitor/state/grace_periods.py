"""Maintain the grace period during which a replica group does not count as hung, given what each rank announces."""

from __future__ import annotations

from launcher.monitor.state.group_state import AttemptState

#: The operation of a rank that retries a token file. The rank reads ahead, so its group may still make progress.
DATA_RETRY = "data"


def set_rank_grace(attempt: AttemptState, rank: int, operation: str, until: float) -> None:
    """Replace one rank's grace period. The group's period lasts until those of all its ranks have ended."""
    attempt.busy_ranks[rank] = (operation, until)
    attempt.grace_until = max(end for _, end in attempt.busy_ranks.values())


def set_group_grace(attempt: AttemptState, until: float) -> None:
    """Replace the ranks' grace periods after the group's progress, because some operations report no end."""
    retries = {
        rank: (operation, end) for rank, (operation, end) in attempt.busy_ranks.items() if operation == DATA_RETRY
    }
    attempt.busy_ranks = {0: ("", until)} | retries
    attempt.grace_until = max(end for _, end in attempt.busy_ranks.values())
