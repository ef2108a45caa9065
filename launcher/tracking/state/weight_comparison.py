"""Compare the weights of replica groups using the hashes that their ranks report."""

from __future__ import annotations

from dataclasses import dataclass, field

from launcher.common.events import fingerprint

#: Number of steps whose hashes are kept. Groups report the same step within seconds of each other.
STEPS_KEPT = 128


@dataclass(slots=True)
class WeightLedger:
    """Compares the weight hashes that replica groups report for each step and rank, and records the first mismatch."""

    compared: int = 0
    """Number of (step, rank) pairs for which at least two replica groups reported a hash."""
    first_mismatch: tuple[int, int] | None = None
    """The first step and rank whose hashes differ."""
    current_mismatch: tuple[int, int] | None = None
    """The step and rank from which the hashes differ, or None once the groups of a later quorum agree."""
    _mismatch_quorum_id: int | None = None
    ranks: int = 0
    """Number of ranks per replica group, or 0 if it is unknown."""
    _hashes: dict[int, dict[int, dict[int, tuple[int | None, str]]]] = field(default_factory=dict)
    """Quorum IDs and hashes, by step, rank and replica group."""
    _latest_steps: dict[tuple[int, int], int] = field(default_factory=dict)
    """The latest reported step of each (replica group, rank)."""

    def add(self, replica: int, step: int, rank: int, digest: str, quorum_id: int | None = None) -> bool:
        """Record a hash, and return True if it reveals a new mismatch.

        Only the members of one quorum must agree. Groups that trained a step separately heal when they meet.
        """
        has_rolled_back = step < self._latest_steps.get((replica, rank), step)
        if has_rolled_back:  # This rank's hashes from this step onward are obsolete.
            for known_step, by_rank in self._hashes.items():
                if known_step >= step:
                    by_rank.pop(rank, None)
        self._latest_steps[replica, rank] = step

        known = self._hashes.setdefault(step, {}).setdefault(rank, {})
        if len(known) == 1 and replica not in known:
            self.compared += 1
        known[replica] = quorum_id, digest

        if len(self._hashes) > STEPS_KEPT:
            oldest = next(iter(self._hashes))
            del self._hashes[oldest]

        digests = [other for quorum, other in known.values() if quorum == quorum_id]
        return self._update_mismatch(step, rank, digests, quorum_id)

    def _update_mismatch(self, step: int, rank: int, digests: list[str], quorum_id: int | None) -> bool:
        """Compare one quorum's hashes, and return True for a new mismatch."""
        if len(set(digests)) > 1:
            is_new = self.current_mismatch is None
            self.current_mismatch = self.current_mismatch or (step, rank)
            self.first_mismatch = self.first_mismatch or (step, rank)
            self._mismatch_quorum_id = quorum_id
            return is_new

        is_later_quorum = (quorum_id or 0) > (self._mismatch_quorum_id or 0)
        is_mismatched_rank = self.current_mismatch is not None and self.current_mismatch[1] == rank
        if is_mismatched_rank and is_later_quorum and len(digests) > 1:
            self.current_mismatch = None
        return False

    def clear_hashes(self, first_step: int = 0) -> None:
        """Discard the hashes from ``first_step`` on, because the groups will not reproduce the same weights."""
        self._hashes = {step: hashes for step, hashes in self._hashes.items() if step < first_step}

    def latest_fingerprint(self) -> tuple[str, int] | None:
        """Return the combined hash and number of the latest fully reported step."""
        for step, ranks in sorted(self._hashes.items(), reverse=True):
            if not ranks or len(ranks) != self.ranks:
                continue
            groups_by_rank = [set(by_group) for by_group in ranks.values()]
            complete_groups = set.intersection(*groups_by_rank)
            if complete_groups:
                group = min(complete_groups)
                return fingerprint(ranks[rank][group][1] for rank in sorted(ranks)), step
        return None
