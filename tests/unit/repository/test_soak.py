"""The soak's schedule of failures."""

from __future__ import annotations

import argparse

import pytest

from benchmarks import soak


@pytest.mark.parametrize("seed", range(5))
def test_soak_schedule_of_thirty_failures_includes_every_kind(seed: int) -> None:
    options = argparse.Namespace(seed=seed, count=30, every=3.0, kinds=soak.DEFAULT_KINDS)
    assert {kind for _, kind, _ in soak.schedule(options)} == set(soak.DEFAULT_KINDS)
