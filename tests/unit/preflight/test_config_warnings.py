"""Tests of `launcher/preflight/config_warnings.py`."""

from __future__ import annotations

from launcher.preflight.config_warnings import find_suspicious_values
from launcher.preflight.titan_config import parse_job_config
from tests.support.paths import REPOSITORY

CONFIG = REPOSITORY / "configs" / "llama3.1-8b.toml"


def test_a_value_that_does_something_else_than_most_people_mean_is_told() -> None:
    def told(*flags: str) -> str:
        return "\n".join(find_suspicious_values(parse_job_config(CONFIG, ["--training.steps=100", *flags])))

    assert told("--lr_scheduler.warmup_steps=10") == ""
    assert "warms up until the last step and never decays" in told("--lr_scheduler.warmup_steps=200")
    assert "warms up for most of the run and decays for only 5 steps" in told("--lr_scheduler.warmup_steps=95")
    assert told("--lr_scheduler.warmup_steps=200", "--lr_scheduler.total_steps=9000") == "", "it goes on later"
    assert "not clipped" in told("--lr_scheduler.warmup_steps=10", "--training.max_norm=inf")
