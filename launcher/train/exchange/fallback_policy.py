"""Decide with the other replica groups which transport to use.

- One failed exchange ends overlap. The switch from NCCL to TCP requires two in a row, because TCP can be far slower.
- Corrupted gradients suspend their transport at once, and a failed heal suspends NCCL at once.
- A failed exchange or heal does not count if the loss of a member explains it.
- A group that has lost an InfiniBand or RoCE port moves to another node. If more than half of the groups have lost
  one, the fault is probably in a switch, so they fall back instead.

`launcher.common.protocol.transport` defines the backoff after which the groups retry the faster transport: at first 5
minutes, or 40 minutes if a process crashed or hung. `launcher.node.transport_crashes` decides which crashes count.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable

from launcher.common.hardware import infiniband
from launcher.common.protocol.exit_causes import Cause, RankExit, format_reason
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.transport import Fallbacks, Transport, has_reached_threshold


class FallbackPolicy:
    """Counts one rank's transport failures, and merges its history of fallbacks with those of all other ranks."""

    def __init__(self, safest: Transport, settings: RankSettings, clock: Callable[[], float] = time.time) -> None:
        self._safest = safest
        self._clock = clock
        inherited = json.loads(settings.fallbacks)
        self.history = Fallbacks.from_numbers(inherited.get("numbers", ()), inherited.get("t", 0.0))

        self.has_proposed_fallback = False
        """True if this rank itself proposed a safer transport in the latest negotiation."""

        self._active_devices = infiniband.active_devices()
        self._member_ids: frozenset[str] = frozenset()
        """Members of the quorum at the latest negotiation."""
        self._failures = 0
        """Number of consecutive failures of the current transport that count toward a fallback."""
        self._has_failed = False
        """True if NCCL has failed since the latest negotiation, even if that failure does not count."""
        self._has_failed_heal = False

    def choose(self, fastest: int) -> Transport:
        return self.history.choose(fastest, self._safest, self._clock())

    def encoded_history(self) -> list[int]:
        """Return the history in the form that a ``network`` event stores."""
        return self.history.to_numbers(self._clock())

    def record_success(self) -> None:
        self._failures = 0

    def record_failure(self, transport: int) -> None:
        """Count a failed exchange or connection toward a fallback."""
        self._failures += 1
        self._has_failed = transport != Transport.TCP

    def record_failed_heal(self) -> None:
        """Fall back from NCCL to TCP unless a member is lost. A group has few tries, and overlap is not the cause."""
        self._has_failed = self._has_failed_heal = True

    def record_failed_retry(self) -> None:
        """Suspend NCCL again, because it could not connect after a backoff."""
        self.history = self.history.after_failure(Transport.NCCL, self._clock())
        self._has_failed = True

    def record_corruption(self, transport: int) -> None:
        """Suspend ``transport`` at once. TCP is the last resort, so its failures change nothing."""
        if transport != Transport.TCP:
            self.history = self.history.after_failure(Transport(transport), self._clock())

    def agree(
        self,
        fastest: int,
        current: Transport,
        member_ids: frozenset[str],
        member_index: int,
        global_max: Callable[..., list[int]],
    ) -> Transport:
        """Merge the histories of all ranks collectively, and choose their transport.

        Args:
            fastest: The fastest transport that all ranks allow.
            current: The transport that this rank has used so far.
            member_ids: The members of the quorum.
            member_index: The index of this group among them.
            global_max: Returns each argument's maximum over all ranks of all groups.

        Raises:
            RankExit: NCCL failed and this node has lost a network port, so the group must move.
            RuntimeError: Another rank exits for that reason, so a new quorum is needed.
        """
        previous_ids = self._member_ids
        self._member_ids = member_ids
        if not previous_ids <= member_ids:  # The loss of a member explains the failures.
            self._failures = 0
            self._has_failed = self._has_failed_heal = False
        now = self._clock()
        proposal = self.history
        if self._has_failed_heal and self._safest is Transport.TCP:
            proposal = proposal.after_failure(Transport.NCCL, now)
        elif current < self._safest and has_reached_threshold(current, self._failures):
            proposal = proposal.after_failure(current, now)
        self.has_proposed_fallback = proposal.choose(fastest, self._safest, now) > current
        lost_devices = self._active_devices - infiniband.active_devices() if self._has_failed else set()

        groups = len(member_ids)
        has_lost_port = [bool(lost_devices) and index == member_index for index in range(groups)]
        merged = global_max(*has_lost_port, *proposal.to_numbers(now))
        _move_groups_with_lost_ports(sum(merged[:groups]), groups, lost_devices)

        # From here on, only the merged numbers may affect the choice.
        # The times are relative, so clock offsets do not matter.
        self.history = Fallbacks.from_numbers(merged[groups:], now)
        self._has_failed = self._has_failed_heal = False
        chosen = self.history.choose(fastest, self._safest, now)
        if chosen != current:
            self._failures = 0
        return chosen


def _move_groups_with_lost_ports(affected: int, groups: int, lost_devices: set[str]) -> None:
    """Make the groups that lost a port exit, unless they are the majority.

    With a majority, the fault is probably in a switch, and other nodes would not help. At least half of the groups
    therefore always remain and keep the training state.
    """
    if not 0 < affected <= groups // 2:
        return
    if lost_devices:
        problem = f"InfiniBand link lost on {', '.join(sorted(lost_devices))}"
        raise RankExit(format_reason(Cause.UNFIT_NODE, problem), Cause.UNFIT_NODE, error=problem)
    raise RuntimeError("a replica group lost an InfiniBand link, and moves to another node")
