"""Packing of the values that ranks exchange in each step."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from launcher.train.quorum.step_messages import (
    DeviceResults,
    InterGroupMessage,
    IntraGroupMessage,
    StepRequests,
    one_hot_slot,
)

pytestmark = pytest.mark.torch


def test_device_results_are_copied_to_host_without_losing_precision() -> None:
    loss, checksum = torch.tensor([-(2**62) - 1, 2**63 - 1])
    norm = torch.tensor(0.1, dtype=torch.float64)

    results = DeviceResults(loss, norm, checksum, torch.tensor([3, 4])).to_host()

    assert results[:3] == (-(2**62) - 1, 2**63 - 1, 0.1)
    assert results.expert_token_counts.tolist() == [3, 4]


@pytest.mark.parametrize("counts", [[], [3, 4]])
def test_inter_group_message_sums_each_field_and_lets_the_checksum_wrap(counts: list[int]) -> None:
    def add_equal_message(row: torch.Tensor, reduce_op: object) -> SimpleNamespace:
        return SimpleNamespace(wait=lambda: row.mul_(2))

    message = InterGroupMessage(
        2**61 + 1, StepRequests(1, 2, 3, 4), -(2**63), [0, 7], np.array(counts, dtype=np.int64), [0.0, 0.0]
    )

    total = message.all_reduce(SimpleNamespace(allreduce=add_equal_message))

    assert (total.loss, total.requests, total.checksum, total.ready_us) == (2**62 + 2, (2, 4, 6, 8), 0, [0, 14])
    assert total.expert_token_counts.tolist() == [2 * count for count in counts]


def test_sum_of_intra_group_messages_preserves_the_bits_of_each_norm() -> None:
    norms = (0.1, 5e-324, float("inf"))
    messages = [
        IntraGroupMessage(
            10,
            StepRequests(leave=1),
            rank % 2,
            one_hot_slot(norm, rank, size=3),
            one_hot_slot(4.0 * rank, rank, size=3),
        )
        for rank, norm in enumerate(norms)
    ]

    words = [sum(column) for column in zip(*(message.to_words() for message in messages), strict=True)]

    assert IntraGroupMessage.from_words(words) == IntraGroupMessage(30, StepRequests(leave=3), 1, norms, (0, 4, 8))
    assert IntraGroupMessage.from_words(words).max_loss == 16, "two of the three ranks have a share of the loss"
