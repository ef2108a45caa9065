"""Replica groups on idle nodes: what Slurm is told of them, and what is refused."""

from __future__ import annotations

from typing import Any

import pytest

from launcher.common.errors import UsageError
from launcher.jobs import idle_nodes
from launcher.settings import resolve_settings
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun

USUAL = {"replicas": 2, "up_to": 5}


def test_groups_on_idle_nodes_are_an_array_of_their_own_and_let_others_go_first() -> None:
    settings = resolve_settings({**USUAL, "idle_flags": "--partition=low --qos=spare"}, {})
    flags = idle_nodes.idle_array_flags(settings, ["--array=0-1", "--partition=main"])
    assert flags == ["--partition=main", idle_nodes.LOW_PRIORITY_FLAG, "--partition=low", "--qos=spare", "--array=2-4"]


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ({"up_to": 2}, "--up-to 2 .* must be greater than --replicas"),
        ({"method": "diloco"}, "with diloco, .* remove --up-to"),
        ({"script": "my.py"}, "with a custom script, .* remove --up-to"),
        ({"up_to": 0, "idle_flags": "--qos=spare"}, "set the maximum number of groups with --up-to"),
    ],
)
def test_what_cannot_be_is_refused(said: dict[str, Any], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        idle_nodes.check_idle_settings(resolve_settings({**USUAL, **said}, {}))


@pytest.mark.parametrize(
    ("kind", "flags", "is_told"),
    [
        ("preempt/none", "", True),
        ("(null)", "", True),
        ("preempt/none", "--time=1:00:00", False),
        ("preempt/qos", "", False),
    ],
)
def test_without_preemption_a_time_limit_is_needed(fake_run: FakeRun, kind: str, flags: str, *, is_told: bool) -> None:
    fake_run.on("scontrol", "show", "config", out=f"PreemptMode = REQUEUE\nPreemptType             = {kind}\n")
    lines = list(idle_nodes.preemption_warnings(resolve_settings({**USUAL, "idle_flags": flags}, {}), Slurm(fake_run)))
    assert ("preemption is disabled" in lines[-1]) is is_told
