"""The strict cluster itself: isolation, fault injection and cleanup."""

import pytest

from tests.strict.cluster import wait_until
from tests.strict.conftest import StartCluster

pytestmark = pytest.mark.release


def test_machines_are_isolated_and_faults_take_effect(start_cluster: StartCluster) -> None:
    cluster = start_cluster(KillWait=7, PrivateData="jobs")
    assert "= 7 sec" in cluster.run("scontrol show config | grep KillWait")
    cluster.set_prolog("touch /tmp/prolog-ran", "worker-1")

    job = cluster.sbatch("#!/bin/bash\nsrun sh -c 'touch /dev/shm/$(hostname) ~/$(hostname)'; sleep 600", "--nodes=2")
    wait_until(lambda: len(list(cluster.home.glob("worker-*"))) == 2, 120, "the job runs on both nodes")
    assert cluster.job(job, "%u %a %T") == "alice team RUNNING"
    assert cluster.run("squeue --noheader", user="bob") == ""
    assert cluster.run("ls /dev/shm", on="worker-1") == "worker-1"
    cluster.root("test -e /tmp/prolog-ran", on="worker-1")
    cluster.root("test -e /tmp/prolog-ran", on="worker-0", code=1)
    cluster.run("touch README.md", code=1)
    cluster.run("launcher list")

    connect = "timeout 3 bash -c ': </dev/tcp/worker-1/6818'"
    cluster.cut_network("worker-1")
    cluster.run(f"! {connect}")
    cluster.restore_network("worker-1")
    wait_until(lambda: cluster.run(f"{connect} && echo connected", code=None) == "connected", 60, "network is back")

    cluster.stop_controller()
    assert "DOWN" in cluster.run("scontrol ping", code=None)
    cluster.start_controller()
    assert cluster.queue() == [f"{job} RUNNING"]

    cluster.power_off("worker-1")
    cluster.run(f"! {connect}")
    cluster.power_on("worker-1")
    wait_until(lambda: cluster.run(f"{connect} && echo connected", code=None) == "connected", 60, "slurmd is back")
    assert cluster.run("ls /dev/shm", on="worker-1") == ""

    cluster.run("setsid --fork sleep 600")
    assert cluster.processes("login-0")
    cluster.log_out()
    assert not cluster.processes("login-0")
