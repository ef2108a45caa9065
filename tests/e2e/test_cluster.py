"""The job scripts on a real Slurm: a killed rank, and submissions that are rejected."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from launcher.tracking.watcher import Watcher
from tests.support.privileges import (
    NAMESPACES,
)
from tests.support.processes import rank_of
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm
SCRIPT = "llama3.1-8b-pretraining-torchft.sh"


@pytest.fixture
def lighthouse(cluster: Workspace) -> Iterator[None]:
    cluster.launcher("lighthouse", "up", "--detach", "--port", "29613")
    yield
    cluster.launcher("lighthouse", "down", "--port", "29613")


def final_state(sandbox: Sandbox, job: int, task: int | None = None) -> str:
    jobs = [j for j in sandbox.slurm().jobs(job) if task is None or j.task == task]
    return jobs[0].state if jobs and not any(j.is_active for j in jobs) else ""


@pytest.mark.release
@pytest.mark.needs(NAMESPACES)
def test_sandbox_starts_without_cgroup_file_system(cluster: Workspace) -> None:
    folder = f"/run/tft-test-bare-{os.getpid()}"
    up = f"mount --bind /sys /sys && exec {sys.executable} -m launcher sandbox up --dir {folder}"
    try:
        cluster.sh("unshare", "--mount", "sh", "-c", up)
        assert Sandbox(Path(folder)).is_running()
    finally:
        Sandbox(Path(folder)).down()


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("lighthouse")
def test_single_gpu_groups_on_one_node_keep_same_weights_and_one_continues_when_other_is_killed(
    cluster: Workspace, sandbox: Sandbox
) -> None:
    """One-GPU groups share a node, as in docs/guides/cluster-setup.md, although the script requests whole nodes."""
    cluster = cluster.with_env(
        {
            "TFT_METHOD": "ddp",
            "TFT_RANKS_PER_NODE": "",  # as many as the task has GPUs
            "TFT_EXTRA_ARGS": "--training.steps 50000",  # nothing slows the steps down
            "TFT_NODE_ADDRESS": "",
            "TFT_RESTARTS": "0",
            "TFT_REQUEUES": "0",
        }
    )
    flags = ["--gpus-per-node=1", "--exclusive=oversubscribe", "--cpus-per-task=8", "--mem=64G", "--nodelist=worker-1"]
    job = int(cluster.sh("sbatch", "--parsable", "--array=0-1", *flags, SCRIPT))
    run = cluster.outputs.run_for_array(job)
    eventually(run.manifest_path.is_file, 90, "the run starts")
    assert run.manifest().ranks_per_group == 1
    try:
        with Watcher.for_run(run) as watcher:

            def steps(replica: int) -> int:
                watcher.poll()
                return watcher.state.groups[replica].step

            eventually(lambda: min(steps(0), steps(1)) >= 8, 90, "both groups train")
            # A second run does not join the quorum of the first.
            second_job = int(cluster.sh("sbatch", "--parsable", "--array=0-0", SCRIPT))
            second = cluster.outputs.run_for_array(second_job)
            eventually(second.manifest_path.is_file, 90, "the second run starts")
            sandbox.slurm().cancel(second_job)
            assert second.manifest().lighthouse != run.manifest().lighthouse
            rank = rank_of(run, 1)
            rank.kill()
            eventually(lambda: final_state(sandbox, job, task=1), 60, "the killed task ends")
            survivor_step = steps(0)
            eventually(lambda: steps(0) > survivor_step + 3, 60, "the surviving group keeps training")
            assert watcher.state.groups[0].failed_commits <= 1
            (incident,) = watcher.state.incidents
            assert incident.why == f"process crash: rank 0 (pid {rank.pid}) was killed by SIGKILL"
            weights = watcher.state.weights
    finally:
        sandbox.slurm().cancel(job)
    assert final_state(sandbox, job, task=1) == "FAILED"
    reason = run.log(1, "err").read_text().splitlines()[-2]
    assert f"replica 1 (attempt 1) on worker-1 failed: rank 0 (pid {rank.pid}) was killed by SIGKILL" in reason
    assert weights.compared >= 8
    assert not weights.first_mismatch
    eventually(lambda: final_state(sandbox, job, task=0), 60, "the cancelled task ends")


def test_torchft_job_script_submitted_without_array_fails_and_suggests_sbatch_array(
    cluster: Workspace, sandbox: Sandbox
) -> None:
    job = int(cluster.sh("sbatch", "--parsable", SCRIPT))
    eventually(lambda: final_state(sandbox, job), 90, "the task ends")
    assert final_state(sandbox, job) == "FAILED"
    (log,) = (cluster.root / "outputs" / "torchft" / ".slurm").glob(f"tft-{job}_*.err")
    assert "sbatch --array=0-3" in log.read_text()
