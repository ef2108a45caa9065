"""The sum of a step's gradients does not depend on which group computed which micro-batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import nn

from launcher.common.protocol.exit_causes import RankExit
from launcher.data.step_layout import StepLayout, num_host_sums, plan_layout
from launcher.train.exchange import reduction_tree
from launcher.train.gradients import gradient_sum
from launcher.train.gradients.gradient_sum import GradientSum

pytestmark = pytest.mark.torch
EXACT, ROUNDED = torch.float32, torch.bfloat16
EIGHT_BITS = torch.float8_e4m3fn


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gradient_sum, "BUCKET_NUMEL", 100)


class RecordingExchange:
    """A fake exchange that records what a group sends, so that the test can add the parts itself."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, int]] = []
        """The bucket and part number of each send, in order."""
        self.parts: dict[tuple[int, int], torch.Tensor] = {}

    def start_step(self, layout: StepLayout, group: int, totals: Sequence[torch.Tensor]) -> None:
        self.layout, self.group, self.totals = layout, group, totals
        self.sent.clear()
        self.parts.clear()

    def send(self, bucket: int, computed: torch.Tensor, place: torch.Tensor) -> None:
        part = sum(sent_bucket == bucket for sent_bucket, _ in self.sent)
        self.sent.append((bucket, part))
        self.parts[bucket, part] = place.copy_(computed)

    def flush(self) -> None: ...
    def finish(self) -> None: ...


class Group:
    """A replica group whose model has three parameters, each in a separate bucket."""

    def __init__(self, micro_batches: int, dtype: torch.dtype = EXACT, groups: int = 1) -> None:
        self.weights = [nn.Parameter(torch.zeros(100)) for _ in range(3)]
        self.frozen = nn.Parameter(torch.zeros(100), requires_grad=False)
        self.exchange = RecordingExchange()
        exchange: Any = self.exchange
        self.sums = GradientSum([*self.weights, self.frozen], micro_batches, exchange, dtype=dtype, groups=groups)

    def compute(self, layout: StepLayout, group: int, data: torch.Tensor) -> None:
        """Compute one step in which the gradient of micro-batch n is ``data[n]``."""
        self.sums.start_step(layout, group)
        for number in layout.shares[group]:
            self.sums.start_micro_batch(number)
            torch.stack([*self.weights]).mul(data[number]).sum().backward()
        self.sent_before_finish = len(self.exchange.sent)
        self.sums.finish()

    def gradient(self) -> torch.Tensor:
        self.sums.assign_gradients()
        stacked = torch.stack([weight.grad for weight in self.weights if weight.grad is not None])
        for weight in self.weights:
            weight.grad = None  # as the optimizer does
        return stacked


def sum_gradients(data: torch.Tensor, shares: Sequence[range], dtype: torch.dtype = EXACT) -> torch.Tensor:
    """Return the total gradient, after checking that all groups received the same one."""
    return sum_in_groups([Group(len(data), dtype) for _ in shares], data, shares)


def sum_in_groups(groups: Sequence[Group], data: torch.Tensor, shares: Sequence[range]) -> torch.Tensor:
    """Compute one step in existing groups and return the total gradient, which must be the same in all of them."""
    layout = StepLayout(len(data), tuple(shares))
    for number, group in enumerate(groups):
        group.compute(layout, number, data)

    for bucket in range(3 if len(groups) > 1 else 0):
        rows = [
            group.exchange.parts[bucket, number].clone()
            for group, parts in zip(groups, layout.parts, strict=True)
            for number in range(len(parts))
        ]
        total = reduction_tree.reduce_rows(rows, reduction_tree.merge_plan(layout))
        for group in groups:
            group.exchange.totals[bucket].copy_(total)
            group.sums._buckets[bucket].unpack_total()  # as `flush` does once the total has arrived

    totals = [group.gradient() for group in groups]
    assert all(total_of_group.equal(totals[0]) for total_of_group in totals)
    return totals[0]


def random_gradients(count: int) -> torch.Tensor:
    return torch.randn(count, 3, 100, generator=torch.Generator().manual_seed(count))


@pytest.mark.parametrize("count", [1, 2, 6, 8, 40])
def test_gradient_sum_is_identical_for_any_split_of_micro_batches_among_groups(count: int) -> None:
    data = random_gradients(count)
    alone = sum_gradients(data, [range(count)])
    torch.testing.assert_close(alone, data.sum(0), rtol=1e-4, atol=1e-5)

    middle = count // 3
    for shares in ([range(middle), range(middle, count)], [range(count), range(count, count)]):
        assert sum_gradients(data, shares).equal(alone)
    for groups in (2, 3, 5):
        assert sum_gradients(data, plan_layout(count, groups).shares).equal(alone)


@pytest.mark.parametrize("dtype", [EXACT, ROUNDED, EIGHT_BITS])
@pytest.mark.parametrize(("count", "device_sums"), [(8, 1), (16, 2), (33, 3)])
def test_sums_sized_for_eight_groups_give_the_same_gradient_after_any_number_of_losses(
    count: int, device_sums: int, dtype: torch.dtype
) -> None:
    data, groups = random_gradients(count), [Group(count, dtype, groups=8) for _ in range(8)]
    assert len(groups[0].sums._buckets[0].device_sums) == device_sums
    expected = sum_gradients(data, [range(count)], dtype)
    for left in (8, 7, 3, 2, 1):
        assert sum_in_groups(groups[:left], data, plan_layout(count, left).shares).equal(expected)
    assert len(groups[0].sums._buckets[0].host_sums) == num_host_sums(count, 8)


@pytest.mark.parametrize(("dtype", "max_error"), [(ROUNDED, 0.01), (EIGHT_BITS, 0.1)])
def test_rounded_gradient_sum_is_independent_of_group_count(dtype: torch.dtype, max_error: float) -> None:
    """Covers partial sums that are kept in host memory, and an incomplete last block of 32 values."""
    for count in (8, 13, 40):
        data = random_gradients(count)
        alone = sum_gradients(data, [range(count)], dtype)
        for groups in (2, 3, 4, 5, 8):
            assert sum_gradients(data, plan_layout(count, groups).shares, dtype).equal(alone)
        error = (alone - data.sum(0)).norm() / data.sum(0).norm()
        assert 0 < error < max_error


def test_gradient_tensors_are_reused_across_steps() -> None:
    """A GPU would idle while new tensors are allocated."""
    group = Group(2)
    gradients_by_step = []
    for size in (1, 2):
        group.compute(plan_layout(2, 1), 0, torch.full((2, 3, 100), float(size)))
        group.sums.assign_gradients()
        gradients_by_step.append([weight.grad for weight in group.weights])
        assert [float(weight.grad[0]) for weight in group.weights if weight.grad is not None] == [2 * size] * 3
        for weight in group.weights:
            weight.grad = None  # as the optimizer does

    first, second = gradients_by_step
    assert all(before is after for before, after in zip(first, second, strict=True))


def test_partial_gradient_sum_is_sent_during_backward_pass_of_its_last_micro_batch() -> None:
    busy, idle, layout = Group(6), Group(6), StepLayout(6, (range(3), range(3, 6), range(6, 6)))
    for _ in range(2):  # The second step must behave like the first.
        busy.compute(layout, 0, random_gradients(6))
        idle.compute(layout, 2, random_gradients(6))
        assert (busy.sent_before_finish, idle.sent_before_finish) == (6, 0)
        assert {part for _, part in busy.exchange.sent[:3]} == {0}, (
            "the first part should be sent before the next is computed"
        )


@pytest.mark.parametrize("dtype", [EXACT, EIGHT_BITS])
@pytest.mark.parametrize("bad", [float("inf"), float("nan"), 3e38])
def test_non_finite_gradient_sum_is_detected(bad: float, dtype: torch.dtype) -> None:
    group, data, alone = Group(6, dtype), torch.ones(6, 3, 100), plan_layout(6, 1)
    data[1:3, 1, 7] = bad
    group.compute(alone, 0, data)
    assert group.sums.is_infinite
    group.compute(alone, 0, torch.ones(6, 3, 100))
    assert not group.sums.is_infinite, "the flag should be reset for the next step"


def test_missing_gradient_counts_as_zero_in_sum_and_frozen_parameter_gets_no_gradient() -> None:
    """One parameter is frozen, and another is unused in some micro-batches."""
    group = Group(2)
    group.compute(plan_layout(2, 1), 0, torch.ones(2, 3, 100))
    group.sums.start_step(plan_layout(2, 1), 0)
    for number in range(2):
        group.sums.start_micro_batch(number)
        (group.weights[0] + number * group.weights[1] + group.weights[2]).sum().backward()
        group.weights[1].grad = None
    group.sums.finish()
    assert [float(row[0]) for row in group.gradient()] == [2, 1, 2]

    group.sums.start_step(plan_layout(2, 1), 0)
    for number in range(2):
        group.sums.start_micro_batch(number)
        (group.weights[0] + group.weights[2]).sum().backward()
    group.sums.finish()
    assert [float(row[0]) for row in group.gradient()] == [2, 0, 2]
    assert group.frozen.grad is None


def test_second_gradient_of_weight_in_one_micro_batch_exits_rank() -> None:
    """The sum would contain only one gradient. All groups would lose the same one, so no comparison would detect it."""
    group = Group(2)
    group.sums.start_step(plan_layout(2, 1), 0)
    for number in range(2):
        group.sums.start_micro_batch(number)
        torch.stack(group.weights).sum().backward()
    with pytest.raises(RankExit, match="more than one gradient"):
        group.weights[1].sum().backward()


def test_nan_in_float8_exchange_does_not_affect_gradients_of_repeated_step() -> None:
    groups, layout = [Group(2, EIGHT_BITS), Group(2, EIGHT_BITS)], plan_layout(2, 2)
    data = random_gradients(2)
    with_nan = data.clone()
    with_nan[:, 1, 99] = float("nan")  # This element shares its block with the padding.
    for number, group in enumerate(groups):
        group.compute(layout, number, with_nan)
        assert group.sums.is_infinite

    assert sum_in_groups(groups, data, layout.shares).equal(sum_gradients(data, layout.shares, EIGHT_BITS))
    assert not any(group.sums.is_infinite for group in groups)
