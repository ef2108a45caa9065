"""Which replica groups have silent data corruption, if their gradients of the same micro-batch differ. Pure, and
without torch.

A broken GPU is not the only reason for such a difference. A compiled model, or an operation that adds in any order,
gives healthy GPUs different gradients, too. So each group computes the micro-batch twice, and the first rule that
fits decides:

| the groups | follows |
|---|---|
| several differ from themselves | nobody moves: it is not the nodes |
| one differs from itself | it moves to another node |
| most agree, and each other one is alone with its gradients | the others move |
| two differ, and each agrees with itself | the one that has joined the run first moves |
| anything else, such as two and two | nobody moves: there are nodes of several kinds |

Where nobody moves, the comparison is off for the rest of the run. So it is if a group that has moved differs again, and
if the next doubtful case comes soon after a move: the move has not helped then.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

#: Steps after a doubtful move in which no second one follows.
UNCERTAIN_MOVE_COOLDOWN_STEPS = 4096
#: Stands for no replica group, and for no step.
NONE = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class GradientDigests:
    replica: int
    join_step: int
    """Step at which it has joined the run."""
    first: int
    """Number that stands for its gradients of the micro-batch."""
    second: int
    """Number that stands for these gradients after it has computed them again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SdcHistory:
    """What earlier comparisons of the run have led to."""

    is_disabled: bool = False
    """Whether the groups compare nothing any more."""
    moved_replica: int = NONE
    """Replica group that was sent to another node, and has not agreed with the others since."""
    uncertain_move_step: int = NONE
    """Step of the newest move that may have hit a healthy node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SdcVerdict:
    """What follows from a difference, and why."""

    reason: str
    suspects: frozenset[int] = frozenset()
    """Replica groups that must move to another node. Empty: the comparison is off."""
    is_uncertain: bool = False
    """Whether the node of that group may be healthy."""


def decide_verdict(answers: Sequence[GradientDigests], past: SdcHistory, step: int) -> SdcVerdict:
    """Find who is to blame, if not all answers are equal."""
    verdict = _find_suspects(answers)
    if past.moved_replica in verdict.suspects:
        reason = f"{verdict.reason}, after {_format_groups([past.moved_replica])} has moved to another node"
        others = [answer.replica for answer in answers if answer.replica != past.moved_replica]
        if len(others) == 1:
            reason += f". Perhaps the node of {_format_groups(others)} is broken: test it, or drain it"
        return SdcVerdict(reason=reason)

    if (
        verdict.is_uncertain
        and past.uncertain_move_step != NONE
        and step - past.uncertain_move_step < UNCERTAIN_MOVE_COOLDOWN_STEPS
    ):
        return SdcVerdict(
            reason=f"{verdict.reason}, though another group has moved {step - past.uncertain_move_step} steps ago"
        )
    return verdict


def _find_suspects(answers: Sequence[GradientDigests]) -> SdcVerdict:
    unsteady = [answer.replica for answer in answers if answer.first != answer.second]
    if unsteady:
        reason = f"{_format_groups(unsteady)} computed other gradients when the same micro-batch was repeated"
        return SdcVerdict(suspects=frozenset(unsteady if len(unsteady) == 1 else ()), reason=reason, is_uncertain=True)

    counts = Counter(answer.first for answer in answers)
    usual, most = counts.most_common(1)[0]
    others = [answer.replica for answer in answers if answer.first != usual]
    if 2 * most > len(answers) and len(counts) == 1 + len(others):
        return SdcVerdict(
            suspects=frozenset(others), reason=f"{_format_groups(others)} computed other gradients than most groups"
        )

    reason = f"{_format_groups([answer.replica for answer in answers])} computed {len(counts)} different gradients"
    if len(answers) > 2:
        return SdcVerdict(reason=reason)
    first = min(answers, key=lambda answer: answer.join_step)
    return SdcVerdict(suspects=frozenset({first.replica}), reason=reason, is_uncertain=True)


def _format_groups(replicas: Sequence[int]) -> str:
    *some, last = map(str, replicas)
    return f"replica groups {', '.join(some)} and {last}" if some else f"replica group {last}"
