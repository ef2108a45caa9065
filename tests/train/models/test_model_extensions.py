"""Validation of ``[model.sizes]``."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from launcher.config.extra_fields import ModelSizes
from launcher.train.models.model_extensions import with_sizes

pytestmark = pytest.mark.torch


def test_with_sizes_rejects_model_dim_of_zero() -> None:
    arguments = SimpleNamespace(dim=64, n_layers=2, n_heads=4, n_kv_heads=None, rope_scaling_args=None)
    sizes = ModelSizes(dim=0, hidden_dim=128)
    with pytest.raises(ValueError, match="dim must be greater than 0"):
        with_sizes(arguments, sizes)
