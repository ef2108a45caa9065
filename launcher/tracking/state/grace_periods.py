"""Maintain the grace period during which a replica group does not count as hung, given what each rank announces."""

from __future__ import annotations

from launcher.common.protocol.hang_timeouts import DATA_RETRY
from launcher.tracking.state.group_state import AttemptState

#: Grace period after a local step. Local steps are reported only periodically, and the node's clock may be half a
#: minute behind.
LOCAL_STEP_GRACE_SECONDS = 60.0


def is_retrying_data(attempt: AttemptState) -> bool:
    return any(operation == DATA_RETRY for operation, _ in attempt.busy_ranks.values())


def set_rank_grace(attempt: AttemptState, rank: int, operation: str, until: float) -> None:
    """Replace one rank's grace period. The group's lasts until all ranks' have ended."""
    attempt.busy_ranks[rank] = (operation, until)
    attempt.grace_until = max(end for _, end in attempt.busy_ranks.values())


def set_group_grace(attempt: AttemptState, until: float) -> None:
    """Reset the ranks' grace periods on progress, since some operations report no end."""
    # A rank may start to retry before rank 0 has reported the previous step.
    retries = {
        rank: (operation, end) for rank, (operation, end) in attempt.busy_ranks.items() if operation == DATA_RETRY
    }
    attempt.busy_ranks = {0: ("", until)} | retries
    attempt.grace_until = max(end for _, end in attempt.busy_ranks.values())
