"""The summary that a dry run prints."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.config.setting_layers import resolve_settings
from launcher.jobs.run_summary import render_summary
from launcher.preflight import checks
from launcher.preflight.torchtitan_check import ModelCheckResult
from tests.support.paths import REPOSITORY


@pytest.mark.parametrize(
    ("groups", "suggestion"), [(8, "if a node takes hours to replace"), (6, "33% of the GPU"), (2, "the gradient")]
)
def test_summary_has_blockers_then_labelled_facts_then_one_suggestion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: int, suggestion: str
) -> None:
    model = ModelCheckResult(parameters=8_030_261_248, speed=6000.0, gpu_memory=55 * 2.0**30)
    monkeypatch.setattr(checks, "run_model_check", lambda *args: model)
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=10**12))
    monkeypatch.chdir(tmp_path)
    settings = resolve_settings({"config": str(REPOSITORY / "configs/llama3.1-8b.toml"), "replicas": groups}, {})
    training = checks.check_training(settings, needs_data=False)
    text = "\n".join(render_summary(settings, training))

    assert re.findall(r"(?m)^(\w[\w ]*):", text) == [
        *("blocker", "blocker", "model", "resources", "batch", "learning rate", "validation", "compilation"),
        *("memory", "duration", "checkpoints", "reproducibility", "suggestion"),
    ]
    assert "llama3 8B, 8,030,261,248 parameters" in text
    assert "96 GB each, up to 385 GB on disk" in text
    facts, advice = text.split("suggestion:")
    assert "global_batch_size" not in facts
    assert advice.strip().startswith(suggestion)
    assert not training.messages
