"""Slurm behavior that task replacement and the handling of PrivateData rely on."""

import shlex
import time

import pytest

from launcher.common.timestamps import time_in
from tests.strict.cluster import Cluster
from tests.strict.conftest import StartCluster

pytestmark = pytest.mark.release

IMPORTS = "from launcher.slurm import Slurm; from launcher.replica_group.guardian_requests import sbatch_flags"


def evaluate(cluster: Cluster, expression: str) -> str:
    return cluster.run(f"python -c {shlex.quote(f'{IMPORTS}; print({expression})')}")


def test_copied_flags_and_start_time_of_a_completing_task(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=2)
    cluster.set_epilog("sleep 300")
    script = "#!/bin/sh\nsleep 600\n"
    options = ["--exclusive", "--mem=0", "--gpus-per-node=h100:4", "--qos=low", "--time=90", "--job-name=a b"]
    original = cluster.sbatch(script, *options)
    cluster.wait_for_state(original, "RUNNING")
    flags = evaluate(cluster, f"*sbatch_flags(Slurm().job_fields('{original}')), sep='\\n'").splitlines()
    copy = cluster.sbatch(script, *flags)
    cluster.wait_for_state(copy, "RUNNING")
    fields = "%j %q %l %b %m %C %h"
    assert cluster.job(copy, fields) == cluster.job(original, fields)

    time.sleep(12)
    cluster.run(f"scontrol requeue {original} && scancel {copy}")
    time.sleep(12)
    asked = time.time()
    assert (cluster.job(original), cluster.job(copy)) == ("COMPLETING", "COMPLETING")
    assert time_in(cluster.job(original, "%S")) > asked - 2, "a requeued task shows its expected start"
    assert time_in(cluster.job(copy, "%S")) < asked - 20, "a cancelled task shows its past start"


def test_hidden_partitions_may_have_a_grace_time(start_cluster: StartCluster) -> None:
    preemption = {"PreemptType": "preempt/partition_prio", "PreemptMode": "REQUEUE"}
    cluster = start_cluster(nodes=1, accounting=False, PrivateData="partitions", **preemption)
    assert evaluate(cluster, "Slurm().may_give_grace_time(), Slurm().nodes()") == "True []"
