"""Where the ranks of a torchrun meet, whoever has started it."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.train.hooks.torchrun_agent import TorchrunHook

LAUNCHER = {"TFT_NODES": 1, "TFT_NODE": 0, "TFT_MASTER": "w0:20000"}


def configured(nodes: int, **env: object) -> SimpleNamespace:
    """What torchrun does that somebody has told to start ranks on so many nodes."""
    config = SimpleNamespace(
        min_nodes=nodes, max_nodes=nodes, rdzv_endpoint="w2:29500", rdzv_configs={}, monitor_interval=5.0
    )
    TorchrunHook({**LAUNCHER, **env})._override_launch_config(config)
    return config


def test_ranks_meet_where_the_launcher_or_the_job_script_says(monkeypatch: pytest.MonkeyPatch) -> None:
    assert configured(2, TFT_NODES=2).rdzv_endpoint == "w0:20000"
    one, other = (configured(1).rdzv_endpoint for _ in range(2))
    assert one != other, "a script may run several on one node"

    for name, text in {"STEP_NUM_NODES": "2", "NODEID": "1", "JOB_NUM_NODES": "2"}.items():
        monkeypatch.setenv(f"SLURM_{name}", text)
    found = configured(2)
    assert (found.rdzv_endpoint, found.rdzv_configs["rank"]) == ("w0:20000", 1)
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "4")
    assert configured(2).rdzv_endpoint == "w2:29500", "the first node may be in another step"


def test_a_torchrun_for_more_nodes_than_there_are_says_what_to_type(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def leave(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    with pytest.raises(SystemExit):
        configured(4, TFT_RANKS=str(tmp_path))
    said = json.loads((tmp_path / "0.error").read_text())
    assert "resubmit with `--nodes-per-replica 4`" in said["message"]
    assert said["cause"] == "ARGUMENTS"
    assert (tmp_path / "node-0.failed").exists(), "the script may go on, and end well"
