"""Tests of how the hooks configure torchrun's rendezvous."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.extras.hooks.torchrun_agent import TorchrunHook

HOOK_CONFIG = {"TFT_NODES": 1, "TFT_NODE": 0, "TFT_MASTER": "w0:20000"}


def launch_config(nodes: int, **env: object) -> SimpleNamespace:
    """Return the launch config of a torchrun for ``nodes`` nodes, after the hook has changed it."""
    config = SimpleNamespace(
        min_nodes=nodes, max_nodes=nodes, rdzv_endpoint="w2:29500", rdzv_configs={}, monitor_interval=5.0
    )
    TorchrunHook({**HOOK_CONFIG, **env})._override_launch_config(config)
    return config


def test_torchrun_rendezvous_endpoint_is_overridden_unless_srun_step_covers_only_some_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert launch_config(2, TFT_NODES=2).rdzv_endpoint == "w0:20000"
    first, second = (launch_config(1).rdzv_endpoint for _ in range(2))
    assert first != second, "a script may run several torchruns on one node"

    for name, text in {"STEP_NUM_NODES": "2", "NODEID": "1", "JOB_NUM_NODES": "2"}.items():
        monkeypatch.setenv(f"SLURM_{name}", text)
    config = launch_config(2)
    assert (config.rdzv_endpoint, config.rdzv_configs["rank"]) == ("w0:20000", 1)
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "4")
    assert launch_config(2).rdzv_endpoint == "w2:29500", "the first node may be in another step"


def test_torchrun_hook_aborts_with_advice_if_torchrun_needs_more_nodes_than_the_group_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fake_exit(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", fake_exit)
    with pytest.raises(SystemExit):
        launch_config(4, TFT_RANKS=str(tmp_path))
    error_record = json.loads((tmp_path / "0.error").read_text())
    assert "resubmit with `--nodes-per-replica 4`" in error_record["message"]
    assert error_record["cause"] == "ARGUMENTS"
    assert (tmp_path / "node-0.failed").exists(), "the script may continue and exit with 0"
