"""Both job scripts on Slurm with TFT_TRAINER=upstream, which runs torchtitan's own program."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.paths import REPOSITORY
from tests.support.quorum import lighthouse
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.slurm, pytest.mark.release, pytest.mark.timeout(600)]

GUIDE_FLAGS = ("--experimental.custom_import", "examples.control_model", "--model.flavor", "control")
#: torchtitan requires a GPU, so each rank adapts it to CPUs when Python starts.
SITE = """
import os

if "LOCAL_RANK" in os.environ:
    from benchmarks import titan_on_cpu

    titan_on_cpu.hide_gpus()
    titan_on_cpu.stub_memory_monitor()
    titan_on_cpu.force_sum_reduction()
    titan_on_cpu.register_debug_dataset()
"""


@pytest.fixture
def shell(cluster: Workspace, tmp_path: Path) -> Workspace:
    (tmp_path / "sitecustomize.py").write_text(SITE)
    flags = "--training.steps=3 --job.description='my control'"
    variables = {"PYTHONPATH": f"{tmp_path}:{REPOSITORY}", "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    return cluster.with_env(variables | {"TFT_TRAINER": "upstream", "TFT_EXTRA_ARGS": flags})


def train(shell: Workspace, sandbox: Sandbox, *arguments: str) -> list[str]:
    """Run a job to its end, and return each task's output."""
    slurm = sandbox.slurm()
    job = int(shell.sh("sbatch", "--parsable", *arguments))
    try:
        eventually(lambda: not any(task.is_active for task in slurm.jobs(job)), 240, "the job ends", interval=2)
    finally:
        slurm.cancel(job)

    logs = (shell.root / "outputs" / "upstream" / str(job)).glob("*.out")
    outputs = [log.read_text() + log.with_suffix(".err").read_text() for log in logs]
    print(*outputs)
    assert {task.state for task in slurm.jobs(job)} == {"COMPLETED"}
    assert all("Starting job: my control" in output for output in outputs)
    assert not shell.outputs.run_for_array(job).path.exists(), "the launcher must not run"
    return outputs


def final_gradient_norms(output: str) -> list[str]:
    return re.findall(r"step: +3 .*?grad_norm: +([\d.]+)", output)


def test_classic_script_trains_one_model_on_two_nodes(shell: Workspace, sandbox: Sandbox) -> None:
    (output,) = train(shell, sandbox, "--nodes=2", "llama3.1-8b-pretraining.sh")
    assert "dp_shard=2" in output
    assert len(final_gradient_norms(output)) == 2


def test_array_script_trains_two_groups_that_share_their_gradients(shell: Workspace, sandbox: Sandbox) -> None:
    with lighthouse(min_replicas=2) as address:
        shell = shell.with_env({"TORCHFT_LIGHTHOUSE": address, "TFT_RANKS_PER_NODE": "2"})
        # With this time limit, Slurm sends the warning signal while the tasks run.
        outputs = train(shell, sandbox, "--array=0-1", "--time=10", "llama3.1-8b-pretraining-torchft.sh", *GUIDE_FLAGS)
    assert all("Building llama3 control" in output for output in outputs)
    first, second = map(final_gradient_norms, outputs)
    assert first == second != []
