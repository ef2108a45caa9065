"""Tests of the simpler configuration that is suggested when a run fails before its first step."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from launcher.common.protocol.exit_causes import Cause
from launcher.run.setup_advice import suggest_fallback
from tests.support.runs import MANIFEST


@pytest.mark.parametrize(
    ("manifest_fields", "suggestion"),
    [
        ({}, "process_group=gloo"),
        ({"transport": "gloo"}, "`--replicas 1 --nodes-per-replica 2`"),
        ({"transport": "gloo", "nodes_per_group": 2}, "`--replicas 1 --nodes-per-replica 4`"),
        ({"hardware": {"device": "cpu"}}, "--replicas 1"),
        ({"group_size": 1, "nodes_per_group": 2}, "launcher gpu-check"),
    ],
)
def test_fallback_advice_after_hang_suggests_next_simpler_run_configuration(
    manifest_fields: dict[str, Any], suggestion: str
) -> None:
    assert suggestion in suggest_fallback(replace(MANIFEST, **manifest_fields), Cause.HANG)


def test_no_simpler_configuration_is_suggested_for_oom_environment_error_or_user_script() -> None:
    assert suggest_fallback(MANIFEST, Cause.OUT_OF_MEMORY) == suggest_fallback(MANIFEST, Cause.ENVIRONMENT) == ""
    assert suggest_fallback(replace(MANIFEST, script="train.py"), Cause.CRASH) == ""
