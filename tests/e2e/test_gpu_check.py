"""`launcher gpu-check` as a job on a real Slurm cluster, whose nodes have no GPUs."""

from __future__ import annotations

import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm
HEALTH_CHECK = ("gpu-check", "--profile=site.yaml", "--only=health", "--patience=3")


@pytest.fixture
def project(cluster: Workspace, tmp_path: Path) -> Workspace:
    """A directory outside any clone, with a cluster profile."""
    root = tmp_path / "my project"
    (root / "slurm").mkdir(parents=True)
    (root / "site.yaml").write_text("device: cpu\noutputs: results\nvariables:\n  NCCL_IB_HCA: mlx5_3\n")
    return Workspace(root, cluster.env)


@pytest.mark.release
@pytest.mark.timeout(240)
@pytest.mark.parametrize("where", ["slurm", "local"])
def test_gpu_check_runs_node_check_with_profile_variables_and_raised_open_file_limit(
    project: Workspace, where: str
) -> None:
    script = project.root / "slurm" / "node-check.sh"
    script.write_text(
        '#!/bin/bash\necho "$NCCL_IB_HCA $(ulimit -Sn) $(ulimit -Hn) ${SLURM_JOB_ID:+job}" >seen\nexit 1\n'
    )
    script.chmod(0o755)
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[1] > 256

    launcher = sys.executable, "-m", "launcher", *HEALTH_CHECK, f"--cluster={where}"
    output = project.sh("bash", "-c", 'ulimit -Sn 256; exec "$@"', "-", *launcher, code=1, timeout=200)

    adapter, soft_limit, hard_limit, *job = (project.root / "seen").read_text().split()
    assert (adapter, soft_limit, bool(job)) == ("mlx5_3", hard_limit, where == "slurm")
    report = (project.root / "results" / "gpu-check.md").read_text()
    assert "**1 of 1 checks failed**: health" in report
    assert report in output


@pytest.mark.release
def test_queued_gpu_check_job_survives_wait_timeout_but_is_cancelled_on_interrupt(
    project: Workspace, sandbox: Sandbox
) -> None:
    slurm = sandbox.slurm()
    options = (*HEALTH_CHECK, "--sbatch-flags=--begin=now+1hour")
    output = project.launcher(*options, "--wait=0", code=4)
    job_id = int(output.split()[1])
    try:
        assert f"run `scancel {job_id}`" in output
        assert [job.state for job in slurm.jobs(job_id)] == ["PENDING"]
    finally:
        slurm.cancel(job_id)

    argv = [sys.executable, "-m", "launcher", *options]
    with subprocess.Popen(argv, cwd=project.root, env=project.env, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        job_id = int(process.stdout.readline().split()[1])
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=60)
    eventually(lambda: not any(job.is_active for job in slurm.jobs(job_id)), 30, "the cancellation")
