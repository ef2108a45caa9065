"""Tests of the fixed order in which gradients are added, and of each group's share of a step."""

from __future__ import annotations

import random

import pytest
import torch

from launcher.data.step_layout import StepLayout, Subtree, plan_layout, subtrees_in
from launcher.train.exchange import reduction_tree

pytestmark = pytest.mark.torch


def as_text(share: range, count: int) -> str:
    return " ".join(f"{first}+{size}" for first, size in subtrees_in(share, count))


def test_micro_batch_range_splits_into_largest_reduction_subtrees() -> None:
    assert as_text(range(8), 8) == "0+8"
    assert as_text(range(3, 6), 8) == "3+1 4+2"
    assert as_text(range(6), 8) == "0+4 4+2"
    assert as_text(range(4, 6), 6) == "4+4", "the tree has nothing after the sixth micro-batch"
    assert as_text(range(6), 6) == "0+8"
    assert as_text(range(6, 6), 6) == ""


def test_reduction_tree_sum_is_bitwise_identical_for_any_split_of_micro_batches() -> None:
    rng = random.Random(1)
    for count in (1, 2, 3, 6, 7, 8, 13, 64):
        values = torch.randn(count, 50, generator=torch.Generator().manual_seed(count))
        values[:, 0] = -0.0  # which becomes 0 if 0 is added
        expected = reduce_shares(values, [range(count)])
        torch.testing.assert_close(expected, values.sum(0), rtol=1e-4, atol=1e-5)
        for _ in range(20):
            ends = sorted(rng.choices(range(count + 1), k=3))
            shares = [range(start, end) for start, end in zip([0, *ends], [*ends, count], strict=True)]
            for rotated in (shares, [shares[-1], *shares[:-1]]):
                assert reduce_shares(values, rotated).view(torch.int32).equal(expected.view(torch.int32))


def test_reduction_merge_plan_has_one_operation_per_tree_level() -> None:
    """With 512 groups, a GPU needs 9 operations for a bucket, and not 511."""
    assert len(reduction_tree.merge_plan(plan_layout(512, 512))) == 9
    assert len(reduction_tree.merge_plan(plan_layout(500, 500))) == 9
    assert len(reduction_tree.merge_plan(plan_layout(64, 3))) <= 6, "parts of different sizes"


def reduce_shares(values: torch.Tensor, shares: list[range]) -> torch.Tensor:
    """Return the sum that groups with these shares compute together."""
    layout = StepLayout(len(values), tuple(shares))
    return reduction_tree.reduce_rows(
        [subtree_sum(values, part) for parts in layout.parts for part in parts], reduction_tree.merge_plan(layout)
    )


def subtree_sum(values: torch.Tensor, part: Subtree) -> torch.Tensor:
    """Compute the sum of a subtree recursively, as a reference."""
    first, size = part
    if size == 1:
        return values[first].clone()
    left = subtree_sum(values, Subtree(first, size // 2))
    middle = first + size // 2
    return left if middle >= len(values) else left + subtree_sum(values, Subtree(middle, size // 2))


def test_num_merges_counts_subtrees_completed_by_micro_batch() -> None:
    assert [reduction_tree.num_merges(number, is_last=False) for number in range(8)] == [0, 1, 0, 2, 0, 1, 0, 3]
    assert reduction_tree.num_merges(5, is_last=True) == 2, (
        "expected merges with the subtrees of one and of four micro-batches"
    )


@pytest.mark.parametrize(
    ("count", "groups", "exchange", "largest", "parts"),
    [
        (8, 1, 0.0, 8, 1),
        (8, 2, 0.5, 4, 1),
        (8, 3, 0.1, 3, 2),
        (8, 3, 9.0, 4, 1),  # the network is slow: only two groups compute
        (8, 7, 0.5, 2, 1),
        (64, 3, 0.1, 24, 2),
        (64, 7, 0.1, 10, 3),
        (6, 8, 0.0, 1, 1),
    ],
)
def test_plan_layout_balances_compute_against_exchange_cost(
    count: int, groups: int, exchange: float, largest: int, parts: int
) -> None:
    layout = plan_layout(count, groups, exchange)
    assert len(layout.shares) == groups
    assert [number for share in layout.shares for number in share] == [*range(count)]
    assert max(map(len, layout.shares)) == largest
    assert max(map(len, layout.parts)) == parts


def test_plan_layout_keeps_largest_share_of_micro_batches_close_to_even_split() -> None:
    for count in (8, 24, 60, 64, 128, 1000, 4096):
        for groups in (*range(1, 9), 100):
            largest = max(map(len, plan_layout(count, groups).shares))
            assert largest <= max(1.2 * count / groups, -(-count // groups))
