"""On NFS, the hooks never change what another node reads, and they stop a restart from shards of two steps."""

from __future__ import annotations

import re

import pytest

from tests.nfs.cluster import NfsCluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1800)
WORKERS = 2
JOB_SCRIPT = """#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --exclusive --mem=0 --time=20 --output=job.log
export MASTER_ADDR=$SLURMD_NODENAME MASTER_PORT=29500 WORLD_SIZE=2
launcher run srun bash -c 'RANK=$SLURM_PROCID LOCAL_RANK=0 exec python ~/kit/tests/{command}'
"""


def run_on_two_nodes(cluster: NfsCluster, command: str) -> str:
    """Run a script of the tests under `launcher run` in a new directory, and return the job's log."""
    folder = cluster.run("mktemp -d ~/job-XXXX")
    cluster.write(f"{folder}/job.sh", JOB_SCRIPT.format(command=command))
    return cluster.run(f"cd {folder} && sbatch --wait job.sh; cat job.log")


def test_checkpoint_just_saved_on_nfs_loads_on_both_nodes(cluster: NfsCluster) -> None:
    log = run_on_two_nodes(cluster, "nfs/save_and_load.py")

    loads = re.findall(r"rank \d, .*: saved (\d+), loaded (\d+)", log)
    assert len(loads) == 2 * 4 * 3, log
    assert all(saved == loaded for saved, loaded in loads), log
    assert "last.pt in place" in log


def test_restart_from_shards_of_two_steps_stops_on_nfs(cluster: NfsCluster) -> None:
    log = run_on_two_nodes(cluster, "trainers/overwrites_shards.py 0 before dies")

    assert "every attempt would find the same files" in log, log
    assert "trained a step" not in log


def test_atomic_save_hooks_on_nfs_lose_no_files_and_cause_no_extra_stale_reads_on_second_node(
    cluster: NfsCluster,
) -> None:
    cluster.run("setsid python tests/nfs/read_files.py worker-1 29600 >/tmp/reader.log 2>&1 &", on="worker-1")
    eventually(lambda: "29600" in cluster.run("ss -ltn", on="worker-1"), 120, "the reader listens")

    output = cluster.run(
        "TMPDIR=$(mktemp -d ~/no-harm-XXXX) python tests/integration/extras/hooks/no_harm.py --scripts 12 "
        "--second-node worker-1:29600 "
        """--fix '{"thread": "", "forks": false}'""",
        on="worker-0",
    )

    assert "times the second node read a file" in output
