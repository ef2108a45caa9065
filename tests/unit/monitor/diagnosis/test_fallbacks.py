"""A run that has never trained says what to try next."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from launcher.common.exit_causes import Cause
from launcher.monitor.diagnosis.fallbacks import suggest_fallback
from tests.support.runs import MANIFEST


@pytest.mark.parametrize(
    ("run", "rung"),
    [
        ({}, "process_group=gloo"),
        ({"transport": "gloo"}, "`--replicas 1 --nodes-per-replica 2`"),
        ({"transport": "gloo", "nodes_per_group": 2}, "`--replicas 1 --nodes-per-replica 4`"),
        ({"hardware": {"device": "cpu"}}, "--replicas 1"),
        ({"group_size": 1, "nodes_per_group": 2}, "launcher gpu-check"),
    ],
)
def test_each_rung_needs_less(run: dict[str, Any], rung: str) -> None:
    assert rung in suggest_fallback(replace(MANIFEST, **run), Cause.HANG)


def test_an_error_that_says_what_to_do_is_enough() -> None:
    assert suggest_fallback(MANIFEST, Cause.OUT_OF_MEMORY) == suggest_fallback(MANIFEST, Cause.ENVIRONMENT) == ""
    assert suggest_fallback(replace(MANIFEST, script="train.py"), Cause.CRASH) == ""
