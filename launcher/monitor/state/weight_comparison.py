"""Compares the weights of replica groups, by the hashes that their ranks tell after each step. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from launcher.common.events import fingerprint

#: Steps whose hashes are remembered. Groups tell of a step within seconds of each other.
STEPS_KEPT = 128


@dataclass(slots=True)
class WeightLedger:
    """The hashes of the newest steps. Those of the same step and rank must be equal in all replica groups."""

    compared: int = 0
    """Pairs of step and rank whose hashes at least two replica groups have reported."""
    first_mismatch: tuple[int, int] | None = None
    """The first step and rank whose hashes differ."""
    ranks: int = 0
    """Ranks of a replica group; 0 while it is not known."""
    _hashes: dict[int, dict[int, dict[int, str]]] = field(default_factory=dict)
    """Hashes by step, rank and replica group."""
    _latest_steps: dict[tuple[int, int], int] = field(default_factory=dict)
    """Newest step of each (replica group, rank)."""

    def add(self, replica: int, step: int, rank: int, digest: str) -> bool:
        """Take in one hash. Returns whether it is the first that differs from another group's."""
        if step < self._latest_steps.get((replica, rank), step):
            # The group trains from an earlier step again. What is known of later ones is of the training before.
            for later in [known for known in self._hashes if known >= step]:
                self._hashes[later].pop(rank, None)
        self._latest_steps[replica, rank] = step

        known = self._hashes.setdefault(step, {}).setdefault(rank, {})
        if len(known) == 1 and replica not in known:
            self.compared += 1
        known[replica] = digest

        if len(self._hashes) > STEPS_KEPT:
            oldest = next(iter(self._hashes))
            del self._hashes[oldest]

        if self.first_mismatch is not None or len(set(known.values())) < 2:
            return False
        self.first_mismatch = step, rank
        return True

    def clear_hashes(self) -> None:
        """All groups train again from a checkpoint, and not to the same weights."""
        self._hashes.clear()

    def latest_fingerprint(self) -> tuple[str, int] | None:
        """Fingerprint of the newest step of which all ranks of a replica group have told, and that step."""
        for step, ranks in sorted(self._hashes.items(), reverse=True):
            if not ranks or len(ranks) != self.ranks:
                continue
            if whole_groups := set.intersection(*map(set, ranks.values())):
                group = min(whole_groups)
                return fingerprint(ranks[rank][group] for rank in sorted(ranks)), step
        return None
