"""Build the membership of a replica group whose peers are simulated."""

from __future__ import annotations

from typing import Any

from tests.support.quorum import Others, Quorum


def member(trainer: Any, others: Others, manager: Quorum) -> Any:
    """The membership of a trainer, in a quorum."""
    membership = trainer._membership
    membership.manager = manager
    membership._process_group = membership._network.gloo_group = others
    return membership
