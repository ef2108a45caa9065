"""Decide which replica groups have silent data corruption when their gradients for the same micro-batch differ.

This module has no side effects and does not import torch.

A faulty GPU is not the only possible cause: compiled models and nondeterministic operations also make healthy GPUs
disagree. Each group therefore computes the micro-batch twice, and the first matching rule applies:

1. Only some groups have a non-finite gradient both times. The first of them moves to another node.
2. Several groups cannot reproduce their result. No group moves, because the nodes are not the cause.
3. One group cannot reproduce its result. That group moves to another node.
4. A majority agrees, and each remaining group has a unique result. The remaining groups move.
5. There are only two groups, and both results are reproducible. A group that has just joined moves, because the other
   one has trained so far. Otherwise, the group that joined the run first moves.
6. In any other case, such as two against two, no group moves, because the nodes are probably of different types.

If no group moves, comparison is disabled for the rest of the run. It is also disabled when a move did not help: the
moved group is suspected again, or one uncertain verdict (rule 3 or 5) closely follows another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

#: Number of steps after an uncertain move during which no second uncertain move is made.
UNCERTAIN_MOVE_COOLDOWN_STEPS = 4096
#: Placeholder for a missing replica group or step.
NONE = -1
#: The digest of gradients that contain an infinite value or NaN. Other digests are not negative.
NON_FINITE = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class GradientDigests:
    """One replica group's gradient digests from computing the same micro-batch twice."""

    replica: int
    join_step: int
    """Step at which the group joined the run."""
    first: int
    """Digest of the group's gradients for the micro-batch."""
    second: int
    """Digest after computing the same micro-batch again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SdcHistory:
    """The outcome of the run's earlier comparisons."""

    is_disabled: bool = False
    """True if comparison is disabled for the rest of the run."""
    moved_replica: int = NONE
    """The group that was moved to another node and has not matched the others since."""
    uncertain_move_step: int = NONE
    """Step of the latest move that may have been away from a healthy node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SdcVerdict:
    """The decision after a gradient mismatch: which groups must move to another node, if any, and why."""

    reason: str
    suspects: frozenset[int] = frozenset()
    """The groups that must move to another node. If empty, comparison is disabled."""
    is_uncertain: bool = False
    """True if the suspect's node may be healthy."""


def decide_verdict(digests: Sequence[GradientDigests], history: SdcHistory, step: int) -> SdcVerdict:
    """Decide which groups must move to another node after a gradient mismatch.

    The digests must not all be equal. The module docstring lists the rules.
    """
    verdict = _find_suspects(digests, step)
    if history.moved_replica in verdict.suspects:
        reason = f"{verdict.reason}, even after {_format_groups([history.moved_replica])} moved to another node"
        others = [digest.replica for digest in digests if digest.replica != history.moved_replica]
        if len(others) == 1:
            reason += f". The node of {_format_groups(others)} may be faulty; test or drain it"
        return SdcVerdict(reason=reason)

    if (
        verdict.is_uncertain
        and history.uncertain_move_step != NONE
        and step - history.uncertain_move_step < UNCERTAIN_MOVE_COOLDOWN_STEPS
    ):
        return SdcVerdict(
            reason=f"{verdict.reason}, although another group moved {step - history.uncertain_move_step} steps ago"
        )
    return verdict


def _find_suspects(digests: Sequence[GradientDigests], step: int) -> SdcVerdict:
    """Apply the module's rules 1 to 6 to digests that are not all equal."""
    non_finite = [digest.replica for digest in digests if digest.first == digest.second == NON_FINITE]
    if non_finite:
        suspects = non_finite[:1]
        reason = f"{_format_groups(suspects)} computed a non-finite gradient where another computed a finite one"
        return SdcVerdict(suspects=frozenset(suspects), reason=reason)

    irreproducible = [digest.replica for digest in digests if digest.first != digest.second]
    if irreproducible:
        reason = f"{_format_groups(irreproducible)} computed different gradients when the same micro-batch was repeated"
        return SdcVerdict(
            suspects=frozenset(irreproducible if len(irreproducible) == 1 else ()), reason=reason, is_uncertain=True
        )

    counts = Counter(digest.first for digest in digests)
    most_common, count = counts.most_common(1)[0]
    others = [digest.replica for digest in digests if digest.first != most_common]
    if 2 * count > len(digests) and len(counts) == 1 + len(others):
        return SdcVerdict(
            suspects=frozenset(others), reason=f"{_format_groups(others)} computed different gradients than most groups"
        )

    reason = f"{_format_groups([digest.replica for digest in digests])} computed {len(counts)} different gradients"
    if len(digests) > 2:
        return SdcVerdict(reason=reason)
    suspect = min(digests, key=lambda digest: (digest.join_step != step, digest.join_step))
    return SdcVerdict(suspects=frozenset({suspect.replica}), reason=reason, is_uncertain=True)


def _format_groups(replicas: Sequence[int]) -> str:
    *some, last = map(str, replicas)
    return f"replica groups {', '.join(some)} and {last}" if some else f"replica group {last}"
