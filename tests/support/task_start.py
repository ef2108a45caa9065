"""Start a task from Slurm's variables."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from launcher.node.launch_spec import LaunchSpec, build_launch_spec
from launcher.node.task_context import TaskContext
from launcher.replica_group.join import join_run
from launcher.slurm.commands import Slurm
from launcher.task import create_run
from tests.support.data_files import write_tokens
from tests.support.fake_commands import FakeRun

TASK = {
    "SLURM_ARRAY_JOB_ID": "50",
    "SLURM_ARRAY_TASK_ID": "1",
    "SLURM_ARRAY_TASK_COUNT": "4",
    "SLURM_ARRAY_TASK_MIN": "0",
    "SLURM_ARRAY_TASK_MAX": "3",
    "SLURMD_NODENAME": "worker-1",
    "SLURM_GPUS_ON_NODE": "8",
}
CONFIG = """
[model]
hf_assets_path = "tokenizer"
[training]
dataset_path = "corpus"
steps = 77
"""


@pytest.fixture
def env(hostile_dir: Path, lighthouse_url: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The environment of a task, with a config, a tokenizer and data in a directory whose name needs quoting."""
    monkeypatch.chdir(hostile_dir)
    Path("config.toml").write_text(CONFIG)
    Path("tokenizer").mkdir()
    Path("tokenizer/tokenizer.json").write_text("{}")
    write_tokens(Path("corpus/a"), [1] * 2049)
    return {**TASK, "TFT_CONFIG": "config.toml", "TORCHFT_LIGHTHOUSE": lighthouse_url}


@pytest.fixture
def join_task(fake_run: FakeRun) -> Callable[..., TaskContext]:
    fake_run.on("squeue")
    fake_run.on("scontrol", "show", "job", out="JobId=51 TimeLimit=UNLIMITED")
    return lambda env, *script: join_run(env, Slurm(fake_run), create_run, script)


def launch_spec_of(context: TaskContext, env: dict[str, str]) -> LaunchSpec:
    return build_launch_spec(context, 2, env, "http://127.0.0.1:1", "worker-1:20000")
