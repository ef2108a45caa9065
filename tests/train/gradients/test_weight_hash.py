"""Tests of `launcher/train/gradients/weight_hash.py`."""

from __future__ import annotations

import pytest
import torch

from launcher.train.gradients.weight_hash import weight_hash

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


class TestWeightHash:
    def test_weight_hash_changes_with_any_single_weight(self) -> None:
        torch.manual_seed(0)
        model = torch.nn.Linear(64, 64)
        before = weight_hash(model.parameters())
        assert before == weight_hash(model.parameters())
        assert len(before) == 16

        with torch.no_grad():
            model.weight[3, 5] = torch.nextafter(model.weight[3, 5], torch.tensor(9.0))
        assert weight_hash(model.parameters()) != before
