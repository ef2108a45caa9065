"""Build the membership of a replica group whose peers are simulated."""

from __future__ import annotations

from typing import Any

from tests.support.quorum import FakeManager, FakePeers


def simulated_membership(trainer: Any, others: FakePeers, manager: FakeManager) -> Any:
    """Connect a trainer's membership to a fake manager and fake peers, and return it."""
    membership = trainer._membership
    membership.manager = manager
    membership._process_group = membership._network.gloo_group = others
    return membership
