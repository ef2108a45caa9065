"""Start a task from Slurm's variables."""

from __future__ import annotations

from launcher.node.launch_spec import LaunchSpec, build_launch_spec
from launcher.node.task_context import TaskContext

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


def launch_spec_of(context: TaskContext, env: dict[str, str]) -> LaunchSpec:
    return build_launch_spec(context, 2, env, "http://127.0.0.1:1", "worker-1:20000")
