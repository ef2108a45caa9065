"""The maximum loss, which the ranks derive from the two messages of a step."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from launcher.data.step_layout import plan_layout
from launcher.train.quorum.step_messages import InterGroupMessage, StepRequests
from tests.support.quorum import FakeManager

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]


@pytest.mark.parametrize(("own_loss", "other_mean", "expected"), [(100, 300.0, 400), (100, 500.0, 500), (-1, -8.0, -4)])
def test_max_loss_compares_the_means_of_unequal_shares_and_ignores_an_idle_group(
    trainer, own_loss: int, other_mean: float, expected: float
) -> None:
    sent = []
    manager = FakeManager(groups=3)
    manager.add_others = lambda total, operation: sent.append(total.clone())
    InterGroupMessage(0, StepRequests(), 0, [0] * 3, np.zeros(0, np.int64), [0.0, other_mean, 0.0]).all_reduce(manager)
    manager.add_others = lambda total, operation: total.add_(sent[0])

    step = trainer().training_step
    step._compute_share(0, plan_layout(step.batches.count, 1), 0)
    assert step.committer.exchange(manager, torch.tensor(own_loss), batch_fraction=0.25).max_loss == expected
