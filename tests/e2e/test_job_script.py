"""Submit a typical sbatch job script as a command, on a real Slurm."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from launcher.common.files import exists_in_listing
from launcher.common.network import free_port
from launcher.tools.sandbox import Sandbox
from tests.support.slurm_training import submit_run
from tests.support.user_command import NANOGPT_SCRIPT, committed_steps, schedule_signal
from tests.support.user_environment import create_torch_env
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm
#: The script starts the ranks on both nodes itself, and resumes only if SLURM_RESTART_COUNT is set.
JOB = """#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 # and no further tasks
#SBATCH --output=%j.out
set -eu
resume=scratch
[ "${{SLURM_RESTART_COUNT:-0}}" = 0 ] || resume=resume
srun {torchrun} --nnodes "$SLURM_NTASKS" --nproc-per-node 1 \\
    --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} \\
    {script} --out_dir={folder} --eval_interval=20 --max_iters=60 --pause=0.03 --init_from=$resume
"""


@pytest.mark.release
@pytest.mark.timeout(300)
def test_two_node_job_script_resumes_after_rank_is_killed(cluster: Workspace, sandbox: Sandbox, tmp_path: Path) -> None:
    job = tmp_path / "job.sh"
    torchrun = create_torch_env(tmp_path / "env")
    job.write_text(JOB.format(torchrun=torchrun, port=free_port(), script=NANOGPT_SCRIPT, folder=tmp_path))
    schedule_signal(tmp_path, 25, 1, signal.SIGKILL)
    run = cluster.outputs.run_for_array(submit_run(cluster, "--device=cpu", "--", "bash", str(job)))

    eventually(lambda: exists_in_listing(run.finished), 200, "the run finishes")
    assert [(numbers[0], numbers[-1]) for numbers in committed_steps(run).values()] == [(0, 24), (20, 59)]
    manifest = run.manifest()
    assert manifest.nodes_per_group == 2
