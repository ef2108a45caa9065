"""Slurm behavior that task replacement and the handling of PrivateData rely on."""

import shlex

import pytest

from tests.production_cluster.cluster import Cluster, StartCluster

pytestmark = pytest.mark.release

IMPORTS = "import time; from launcher.slurm.commands import Slurm; from launcher.slurm.job_requests import sbatch_flags"


def evaluate(cluster: Cluster, expression: str) -> str:
    return cluster.run(f"python -c {shlex.quote(f'{IMPORTS}; print({expression})')}")


def test_sbatch_flags_reproduce_job_and_job_will_run_tells_requeued_from_ended_completing_jobs(
    start_cluster: StartCluster,
) -> None:
    cluster = start_cluster(nodes=4)
    cluster.set_epilog("sleep 300")
    script = "#!/bin/sh\nsleep 600\n"
    options = ["--exclusive", "--mem=0", "--gpus-per-node=h100:1", "--qos=low", "--time=90", "--job-name=a b"]
    options += ["--mail-type=END", "--comment=x y", "--switches=1", "--time-min=80"]
    original = cluster.sbatch(script, *options)
    cluster.wait_for_state(original, "RUNNING")
    flags = evaluate(cluster, f"*sbatch_flags(Slurm().job_fields('{original}')), sep='\\n'").splitlines()
    copy = cluster.sbatch(script, *flags)
    cluster.wait_for_state(copy, "RUNNING")
    fields = "%j %q %l %b %m %C %h %k"
    assert cluster.job(copy, fields) == cluster.job(original, fields)

    held = cluster.sbatch(script, "--exclusive")
    failed = cluster.sbatch("#!/bin/sh\nexit 3\n", "--exclusive")
    cluster.wait_for_state(held, "RUNNING")
    cluster.wait_for_state(failed, "COMPLETING")
    cluster.run(f"scontrol requeue {original} && scontrol requeuehold {held} && scancel {copy}")

    def predictions() -> str:
        jobs = f"(Slurm().jobs(job)[0] for job in ({original}, {held}, {copy}, {failed}))"
        return evaluate(cluster, f"*((job.state, job.will_run(time.time()), job.has_hold) for job in {jobs})")

    requeued, ended = "('COMPLETING', True, False)", "('COMPLETING', False, False)"
    assert predictions() == f"{requeued} ('COMPLETING', True, True) {ended} {ended}"
    assert (cluster.job(copy, "%r"), cluster.job(failed, "%r")) == ("None", "NonZeroExitCode")
    cluster.run(f"scontrol requeue {failed}")
    assert predictions().endswith(requeued), "a failed task can be requeued before its Epilog ends"


def test_preemption_grace_time_is_considered_possible_if_slurm_hides_partitions(start_cluster: StartCluster) -> None:
    preemption = {"PreemptType": "preempt/partition_prio", "PreemptMode": "REQUEUE"}
    cluster = start_cluster(nodes=1, accounting=False, PrivateData="partitions", **preemption)
    assert evaluate(cluster, "Slurm().may_give_grace_time(), Slurm().nodes()") == "True []"
