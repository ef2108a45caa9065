"""The production-like cluster itself: isolation, fault injection and cleanup."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.production_cluster.cluster import CGROUPS_OMITTED, StartCluster, needs_cgroups
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually

pytestmark = pytest.mark.release


def test_emulated_cluster_isolates_machines_and_applies_injected_faults(start_cluster: StartCluster) -> None:
    cluster = start_cluster(KillWait=7, PrivateData="jobs")
    assert "= 7 sec" in cluster.run("scontrol show config | grep KillWait")
    cluster.set_prolog("touch /tmp/prolog-ran", "worker-1")

    job = cluster.sbatch("#!/bin/bash\nsrun sh -c 'touch /dev/shm/$(hostname) ~/$(hostname)'; sleep 600", "--nodes=2")
    eventually(lambda: len(list(cluster.home.glob("worker-*"))) == 2, 120, "the job runs on both nodes")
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
    eventually(lambda: cluster.run(f"{connect} && echo connected", code=None) == "connected", 60, "network is back")

    cluster.stop_controller()
    assert "DOWN" in cluster.run("scontrol ping", code=None)
    cluster.start_controller()
    assert cluster.queue() == [f"{job} RUNNING"]

    cluster.power_off("worker-1")
    cluster.run(f"! {connect}")
    cluster.power_on("worker-1")
    eventually(lambda: cluster.run(f"{connect} && echo connected", code=None) == "connected", 60, "slurmd is back")
    assert cluster.run("ls /dev/shm", on="worker-1") == ""

    cluster.run("setsid --fork sleep 600")
    assert cluster.processes("login-0")
    cluster.log_out()
    assert not cluster.processes("login-0")


@pytest.mark.usefixtures("cluster_host")
def test_emulated_cluster_runs_on_host_with_only_cgroup_v2() -> None:
    only_v2 = 'umount --recursive /sys/fs/cgroup; mount -t cgroup2 -o ro cgroup2 /sys/fs/cgroup; exec "$@"'
    test = f"{__file__}::{test_emulated_cluster_isolates_machines_and_applies_injected_faults.__name__}"

    argv = ["unshare", "--mount", "sh", "-ec", only_v2, "sh", sys.executable, "-m", "pytest", "--numprocesses=1", test]
    result = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, timeout=500, check=False)

    assert "1 passed" in result.stdout, result.stdout + result.stderr
    assert CGROUPS_OMITTED in result.stdout


@needs_cgroups
def test_emulated_cluster_enforces_job_memory_limit(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1, accounting=False)
    job = cluster.sbatch("#!/bin/bash\npython -c \"b'x' * 2**29\"", "--mem=100M")
    cluster.wait_for_state(job, "OUT_OF_MEMORY")


@pytest.mark.usefixtures("cluster_host")
def test_emulated_cluster_is_removed_when_test_process_is_killed() -> None:
    script = """
from tests.production_cluster.cluster import Cluster
cluster = Cluster(1)
cluster.start({}, short_timers=True, accounting=False, memory_mb=3000)
cluster.wait_for_state(cluster.sbatch("#!/bin/sh\\nsleep 600"), "RUNNING")
print(cluster.directory, *cluster.machines.cgroups.values(), flush=True)
input()
"""
    argv = [sys.executable, "-c", script]
    with subprocess.Popen(argv, cwd=REPOSITORY, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as owner:
        paths = [Path(path) for path in owner.stdout.readline().split()]
        processes = psutil.Process(owner.pid).children(recursive=True)
        assert paths
        assert all(path.exists() for path in paths)
        assert "slurmctld" in [each.info["name"] for each in psutil.process_iter(["name"]) if each in processes]
        owner.kill()

    eventually(lambda: not any(path.exists() for path in paths), 90, "the directory and cgroups are removed")
    eventually(lambda: not any(map(is_alive, processes)), 60, "all processes exit")


def is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_pytest_reports_how_many_tests_were_skipped_for_lack_of_root(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1, accounting=False)
    options = "-p no:cacheprovider --numprocesses=1 --junitxml=$HOME/report.xml"
    cluster.run(f"pytest {options} tests/production_cluster/test_readme_workflow.py")
    assert "Skipped tests: 2 (needs root" in cluster.run("python -m tests.skip_summary ~/report.xml")
