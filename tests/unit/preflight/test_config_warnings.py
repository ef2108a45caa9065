"""Tests of the warnings about config values that are valid but probably unintended."""

from __future__ import annotations

from launcher.config.titan_config import parse_job_config
from launcher.preflight.config_warnings import find_suspicious_values
from tests.support.paths import REPOSITORY

CONFIG = REPOSITORY / "configs" / "llama3.1-8b.toml"


def test_suspicious_warmup_and_gradient_clipping_values_produce_warnings() -> None:
    def warnings_for(*flags: str) -> str:
        return "\n".join(find_suspicious_values(parse_job_config(CONFIG, ["--training.steps=100", *flags])))

    assert warnings_for("--lr_scheduler.warmup_steps=10") == ""
    assert "warms up until the last step and never decays" in warnings_for("--lr_scheduler.warmup_steps=200")
    assert "warms up for most of the run and decays for only 5 steps" in warnings_for("--lr_scheduler.warmup_steps=95")
    assert warnings_for("--lr_scheduler.warmup_steps=200", "--lr_scheduler.total_steps=9000") == "", (
        "the schedule continues beyond this run"
    )
    assert "not clipped" in warnings_for("--lr_scheduler.warmup_steps=10", "--training.max_norm=inf")
    assert "no intermediate weights are validated" in warnings_for("--validation.enable", "--validation.freq=101")


def test_bfloat16_weights_produce_warning() -> None:
    (warning,) = find_suspicious_values(parse_job_config(CONFIG, ["--training.dtype=bfloat16"]))
    assert "small updates are rounded away" in warning
