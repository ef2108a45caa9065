"""`launcher run` shortens Slurm's requeue delay after a lost node, and changes nothing else about the job."""

from __future__ import annotations

from datetime import datetime

import pytest

from tests.production_cluster.cluster import Cluster, StartCluster, count_lines
from tests.support.waiting import eventually

pytestmark = pytest.mark.release
HEADER = "#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=1 --exclusive --mem=0 --open-mode=append --output=job.log\n"
#: Prints its step ID, and runs until the file ``stop`` exists.
TASK = """trap 'echo got USR1' USR1; echo "step $SLURM_STEP_ID"; until [ -e stop ]; do sleep 0.2; done"""
#: Slurm's own delay is 121 s, and the launcher's is 30 s.
DEFAULT_DELAY = {"AuthInfo": None, "KillWait": 60}


def start_job(cluster: Cluster, script: str = "launcher run srun bash task.sh\n") -> str:
    """Submit a job, and return its ID once its command and the listener are running."""
    cluster.put("task.sh", TASK)
    log = cluster.home / "job.log"
    log.unlink(missing_ok=True)
    job = cluster.sbatch(HEADER + script)
    eventually(lambda: count_lines("^step", log) >= 2, 120, "the command")
    wait_for_listener(cluster, job)
    return job


def wait_for_listener(cluster: Cluster, job: str, other_than: int = 0) -> int:
    """Return the PID of the process in which the listener waits."""

    def find() -> int:
        nodes = cluster.root(f"scontrol show hostnames {cluster.job(job, '%N')}").split()
        names = cluster.root("pgrep --exact --uid alice cat", on=nodes[0], code=None).split()
        return next((int(pid) for pid in names if int(pid) != other_than), 0)

    return eventually(find, 120, "the listener")


def requeue_delay(cluster: Cluster, job: str) -> float:
    """Wait until the job is requeued, and return the seconds between the requeue and its earliest start."""
    eventually(lambda: cluster.job(job) == "PENDING", 50, "the requeue, before KillWait expires")
    times = cluster.root(f"squeue --noheader --jobs={job} --Format=SubmitTime:30,EligibleTime:30").split()
    requeued_at, eligible_at = map(datetime.fromisoformat, times)
    return (eligible_at - requeued_at).total_seconds()


def test_requeue_delay_is_shortened_after_node_loss_but_not_after_manual_requeue(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=3, accounting=False, **DEFAULT_DELAY)
    for victim in (1, 0, None):
        job = start_job(cluster)
        if victim is None:
            cluster.run(f"scontrol requeue {job}")
            assert requeue_delay(cluster, job) > 100
            return
        node = cluster.root(f"scontrol show hostnames {cluster.job(job, '%N')}").split()[victim]
        cluster.root(f"scontrol update NodeName={node} State=DOWN Reason=test")
        assert requeue_delay(cluster, job) <= 35
        cluster.root(f"scancel {job}; scontrol update NodeName={node} State=RESUME")


def test_requeue_delay_is_shortened_after_node_loses_power(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=3, accounting=False, **DEFAULT_DELAY)
    job = start_job(cluster)
    cluster.power_off(cluster.root(f"scontrol show hostnames {cluster.job(job, '%N')}").split()[1])
    eventually(lambda: cluster.job(job) != "RUNNING", 180, "Slurm detects the loss")
    assert requeue_delay(cluster, job) <= 35
    eventually(lambda: count_lines("^step", cluster.home / "job.log") == 4, 100, "the restart")


def test_node_loss_listener_does_not_affect_jobs_step_ids_signals_exit_code_or_cancellation(
    start_cluster: StartCluster,
) -> None:
    cluster = start_cluster(**DEFAULT_DELAY)
    log = cluster.home / "job.log"
    command = "srun bash task.sh; srun --exclusive --nodes=2 printenv SLURM_STEP_ID"
    job = start_job(
        cluster, f"launcher run bash -c '{command}'\necho returned $?\nsrun printenv SLURM_STEP_ID\nexit 7\n"
    )
    listener = wait_for_listener(cluster, job)
    cluster.run(f"scancel --signal=USR1 {job}")
    eventually(lambda: count_lines("got USR1", log) == 2, 60, "the signal")
    wait_for_listener(cluster, job, other_than=listener)
    stop = cluster.put("stop")
    cluster.wait_for_state(job, "FAILED")
    assert [count_lines(f"^{line}$", log) for line in ("step 0", "1", "returned 0", "2")] == [2, 2, 1, 2]
    assert "ExitCode=7:0" in cluster.root(f"scontrol show job {job}")
    assert "DerivedExitCode=0:0" in cluster.root(f"scontrol --details show job {job}")

    stop.unlink()
    job = start_job(cluster)
    cluster.run(f"scancel {job}")
    cluster.wait_for_state(job, "CANCELLED", 50)  # No step holds the job until KillWait expires.
    assert "Restarts=0" in cluster.root(f"scontrol show job {job}")
    assert not cluster.processes("worker-0")
