"""Tests of the sbatch flags and the validation for replica groups on idle nodes."""

from __future__ import annotations

from typing import Any

import pytest

from launcher.common.errors import UsageError
from launcher.config.setting_layers import resolve_settings
from launcher.jobs import idle_nodes
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun

BASE_OPTIONS = {"replicas": 2, "up_to": 5}


def test_extra_groups_on_idle_nodes_get_a_separate_low_priority_job_array() -> None:
    settings = resolve_settings({**BASE_OPTIONS, "idle_flags": "--partition=low --qos=spare"}, {})
    flags = idle_nodes.idle_array_flags(settings, ["--array=0-1", "--partition=main"])
    assert flags == ["--partition=main", idle_nodes.LOW_PRIORITY_FLAG, "--partition=low", "--qos=spare", "--array=2-4"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"up_to": 2}, "--up-to 2 .* must be greater than --replicas"),
        ({"method": "diloco"}, "with diloco, .* remove --up-to"),
        ({"script": "my.py"}, "with a custom script, .* remove --up-to"),
        ({"up_to": 0, "idle_flags": "--qos=spare"}, "set the maximum number of groups with --up-to"),
    ],
)
def test_check_idle_settings_rejects_invalid_use_of_the_up_to_and_idle_flags_options(
    options: dict[str, Any], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        idle_nodes.check_idle_settings(resolve_settings({**BASE_OPTIONS, **options}, {}))


@pytest.mark.parametrize(
    ("preempt_type", "flags", "has_warning"),
    [
        ("preempt/none", "", True),
        ("(null)", "", True),
        ("preempt/none", "--time=1:00:00", False),
        ("preempt/qos", "", False),
    ],
)
def test_groups_on_idle_nodes_without_preemption_or_time_limit_get_a_warning(
    fake_run: FakeRun, preempt_type: str, flags: str, *, has_warning: bool
) -> None:
    fake_run.on("scontrol", "show", "config", out=f"PreemptMode = REQUEUE\nPreemptType             = {preempt_type}\n")
    lines = list(
        idle_nodes.preemption_warnings(resolve_settings({**BASE_OPTIONS, "idle_flags": flags}, {}), Slurm(fake_run))
    )
    assert ("preemption is disabled" in lines[-1]) is has_warning
