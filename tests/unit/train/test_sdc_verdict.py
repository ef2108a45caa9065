"""Which replica groups move to another node if gradients differ, and when nobody does."""

from __future__ import annotations

import pytest

from launcher.train.sdc_verdict import (
    NON_FINITE,
    UNCERTAIN_MOVE_COOLDOWN_STEPS,
    GradientDigests,
    SdcHistory,
    SdcVerdict,
    decide_verdict,
)

STEP = 10_000
Said = list[int | tuple[int, int]]
#: What groups say, each ``(first, second)`` or the same number twice; then who moves.
CASES: dict[str, tuple[Said, set[int]]] = {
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


def answers(said: Said, *joined: int) -> list[GradientDigests]:
    """Of the groups 0, 1 and so on. Without ``joined``, they have joined in this order."""
    twice = [each if isinstance(each, tuple) else (each, each) for each in said]
    steps = joined or range(len(said))
    return [
        GradientDigests(replica=replica, join_step=step, first=first, second=second)
        for replica, (step, (first, second)) in enumerate(zip(steps, twice, strict=True))
    ]


@pytest.mark.parametrize("case", CASES)
def test_the_odd_one_out_is_wrong(case: str) -> None:
    said, suspects = CASES[case]
    verdict = decide_verdict(answers(said), SdcHistory(), STEP)
    assert verdict.suspects == suspects
    assert "computed" in verdict.reason


def test_of_two_groups_the_one_moves_that_has_joined_first() -> None:
    assert decide_verdict(answers([7, 8], 300, 200), SdcHistory(), STEP).suspects == {1}


@pytest.mark.parametrize("said", [[7, 8], [7, 8, 7], [7, (1, 2)]])
def test_a_group_that_differs_on_another_node_too_does_not_move_again(said: Said) -> None:
    before = decide_verdict(answers(said), SdcHistory(), STEP)
    (moved,) = before.suspects
    again = decide_verdict(answers(said), SdcHistory(moved_replica=moved), STEP)
    assert again.suspects == set()
    assert f"group {moved} moved" in again.reason


def test_nodes_do_not_move_one_after_another_in_doubtful_cases() -> None:
    soon, late = (
        SdcHistory(uncertain_move_step=STEP - 5),
        SdcHistory(uncertain_move_step=STEP - UNCERTAIN_MOVE_COOLDOWN_STEPS),
    )
    doubtful: list[Said] = [[7, 8], [7, (1, 7), 7]]
    for said in doubtful:
        assert decide_verdict(answers(said), soon, STEP).suspects == set()
        assert decide_verdict(answers(said), late, STEP).suspects
    assert decide_verdict(answers([7, 8, 7]), soon, STEP).suspects == {1}, "there is no doubt"


def test_it_says_why() -> None:
    reason = "replica groups 0, 1 and 2 computed different gradients when the same micro-batch was repeated"
    assert decide_verdict(answers([(1, 2), (3, 4), (5, 6)]), SdcHistory(), STEP) == SdcVerdict(
        reason=reason, is_uncertain=True
    )
    broken = decide_verdict(answers([7, 8]), SdcHistory(moved_replica=0), STEP)
    assert broken.reason.endswith("The node of replica group 1 may be faulty; test or drain it")
