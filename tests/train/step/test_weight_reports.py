"""Tests of how often a rank reports the hash of its weights."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from launcher.train.metrics.step_timer import StepTiming
from launcher.train.step import weight_reports
from launcher.train.step.weight_reports import NEW_QUORUM_SECONDS, WeightReports


@pytest.mark.parametrize(
    ("groups", "step_seconds", "device", "is_deterministic", "intervals"),
    [
        (64, 1.4, "cuda", False, [4, 32, 4]),
        (48, 1.4, "cuda", False, [3, 24, 3]),
        (2, 1.4, "cuda", False, [1, 32, 1]),
        (2, 40.0, "cuda", False, [1, 1, 1]),
        (2, 0.0, "cuda", False, [1, 1, 1]),
        (2, 1.4, "cuda", True, [1, 1, 1]),
        (2, 1.4, "cpu", False, [1, 1, 1]),
    ],
)
def test_hashes_become_rare_until_the_next_quorum(
    monkeypatch, groups, step_seconds, device, is_deterministic, intervals
):
    now = 0.0
    monkeypatch.setattr(weight_reports, "time", SimpleNamespace(monotonic=lambda: now))
    model = SimpleNamespace(parameters=list, device=torch.device(device))
    reports = WeightReports(model, None, SimpleNamespace(latest=StepTiming(1, {"compute": step_seconds})))

    found = []
    for quorum_id in 1, 1, 2:
        now += NEW_QUORUM_SECONDS
        reports.track_quorum(quorum_id)
        found.append(next(n for n in range(1, 99) if reports.is_due(n, groups, is_deterministic=is_deterministic)))
    assert found == intervals
