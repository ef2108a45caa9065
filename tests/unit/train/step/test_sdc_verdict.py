"""Tests of deciding which replica groups move to another node if their gradients differ."""

from __future__ import annotations

import pytest

from launcher.train.step.sdc_verdict import (
    NON_FINITE,
    UNCERTAIN_MOVE_COOLDOWN_STEPS,
    GradientDigests,
    SdcHistory,
    SdcVerdict,
    decide_verdict,
)

STEP = 10_000
Digests = list[int | tuple[int, int]]
#: Each group's digests, as ``(first, second)`` or as one repeated number, and the groups that move.
CASES: dict[str, tuple[Digests, set[int]]] = {
    "all differ from themselves": ([(1, 2), (3, 4), (5, 6)], set()),
    "two of three differ from themselves": ([(1, 2), (3, 4), 7], set()),
    "one differs from itself": ([7, (1, 7), 7], {1}),
    "one of two differs from itself": ([7, (1, 2)], {1}),
    "one is alone": ([7, 8, 7], {1}),
    "two are alone": ([7, 8, 9, 7, 7], {1, 2}),
    "two kinds of nodes": ([7, 7, 7, 8, 8], set()),
    "two against two": ([7, 7, 8, 8], set()),
    "everyone is alone": ([7, 8, 9], set()),
    "two groups that differ": ([7, 8], {0}),
    "one of two is not finite": ([7, NON_FINITE], {1}),
    "the majority is not finite": ([7, NON_FINITE, NON_FINITE], {1}),
}


def group_digests(digests: Digests, *joined: int) -> list[GradientDigests]:
    """Return the digests of groups 0, 1 and so on. By default, the groups joined in that order."""
    pairs = [digest if isinstance(digest, tuple) else (digest, digest) for digest in digests]
    steps = joined or range(len(digests))
    return [
        GradientDigests(replica=replica, join_step=step, first=first, second=second)
        for replica, (step, (first, second)) in enumerate(zip(steps, pairs, strict=True))
    ]


def test_of_two_groups_the_one_that_has_just_joined_moves() -> None:
    assert decide_verdict(group_digests([1, 2], 0, STEP), SdcHistory(), STEP).suspects == {1}
    assert decide_verdict(group_digests([1, 2], 0, STEP - 1), SdcHistory(), STEP).suspects == {0}


@pytest.mark.parametrize("case", CASES)
def test_sdc_verdict_suspects_groups_with_outlier_gradients_and_no_group_if_inconclusive(case: str) -> None:
    digests, suspects = CASES[case]
    verdict = decide_verdict(group_digests(digests), SdcHistory(), STEP)
    assert verdict.suspects == suspects
    assert "computed" in verdict.reason


def test_sdc_verdict_suspects_the_earlier_joiner_if_the_only_two_groups_disagree() -> None:
    assert decide_verdict(group_digests([7, 8], 300, 200), SdcHistory(), STEP).suspects == {1}


@pytest.mark.parametrize("digests", [[7, 8], [7, 8, 7], [7, (1, 2)]])
def test_sdc_verdict_does_not_move_group_again_if_its_gradients_still_differ(digests: Digests) -> None:
    first_verdict = decide_verdict(group_digests(digests), SdcHistory(), STEP)
    (moved,) = first_verdict.suspects
    second_verdict = decide_verdict(group_digests(digests), SdcHistory(moved_replica=moved), STEP)
    assert second_verdict.suspects == set()
    assert f"group {moved} moved" in second_verdict.reason


def test_sdc_cooldown_suppresses_uncertain_verdicts_but_not_certain_ones() -> None:
    in_cooldown, after_cooldown = (
        SdcHistory(uncertain_move_step=STEP - 5),
        SdcHistory(uncertain_move_step=STEP - UNCERTAIN_MOVE_COOLDOWN_STEPS),
    )
    uncertain_cases: list[Digests] = [[7, 8], [7, (1, 7), 7]]
    for digests in uncertain_cases:
        assert decide_verdict(group_digests(digests), in_cooldown, STEP).suspects == set()
        assert decide_verdict(group_digests(digests), after_cooldown, STEP).suspects
    assert decide_verdict(group_digests([7, 8, 7]), in_cooldown, STEP).suspects == {1}, (
        "a certain verdict ignores the cooldown"
    )


def test_inconclusive_sdc_verdict_names_the_groups_in_its_reason() -> None:
    reason = "replica groups 0, 1 and 2 computed different gradients when the same micro-batch was repeated"
    assert decide_verdict(group_digests([(1, 2), (3, 4), (5, 6)]), SdcHistory(), STEP) == SdcVerdict(
        reason=reason, is_uncertain=True
    )
    verdict = decide_verdict(group_digests([7, 8]), SdcHistory(moved_replica=0), STEP)
    assert verdict.reason.endswith("The node of replica group 1 may be faulty; test or drain it")
