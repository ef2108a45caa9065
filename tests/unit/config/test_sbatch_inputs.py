"""Tests of the conversion of settings to sbatch flags and environment variables."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.config.sbatch_inputs import to_sbatch_flags, to_task_env
from launcher.config.setting_layers import read_task_settings, resolve_settings
from tests.support.paths import REPOSITORY


@pytest.fixture(autouse=True)
def _chdir_to_repository(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(REPOSITORY)


def test_cpu_run_requests_no_gpus_unless_gpus_per_node_is_set() -> None:
    settings = resolve_settings({"device": "cpu"}, {})
    assert "--gpus-per-node=" in to_sbatch_flags(settings), "the job script asks for 8"
    assert (settings.requested_gpus, settings.local_world_size) == (0, 8)
    assert "--gpus-per-node=2" in to_sbatch_flags(resolve_settings({"device": "cpu", "gpus_per_node": 2}, {}))


def test_settings_survive_the_round_trip_through_task_env() -> None:
    config = "a b'c\"$(x)\ny.toml"
    options = {"config": config, "device": "cpu", "ranks_per_node": 2, "modules": "a b"}
    env = {"TFT_RESTARTS": "0"}
    settings = resolve_settings(options, env)
    task = read_task_settings(to_task_env(settings, env))
    assert task.config == Path(config)
    assert (task.device, task.local_world_size, task.modules) == ("cpu", 2, ["a", "b"])
    assert task.restarts == 0
