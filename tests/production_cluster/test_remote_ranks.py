"""`launcher run` tracks ranks on nodes that share nothing with the launcher's node but the file system."""

from __future__ import annotations

import pytest

from launcher.replica_group.restart_policy import load_failures
from launcher.run.directory import Outputs
from tests.production_cluster.cluster import Cluster, StartCluster, count_lines
from tests.support.waiting import eventually

pytestmark = pytest.mark.release

HEADER = "#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=1 --exclusive --mem=0 --open-mode=append --output=job.log\n"
RANKS = "export MASTER_ADDR=$SLURMD_NODENAME MASTER_PORT=29500 WORLD_SIZE=2\n"
SRUN_PYTHON = "srun bash -c 'RANK=$SLURM_PROCID exec python train.py'"

#: Rank 1 dies in the first attempt. Rank 0 does not notice, as in an NCCL collective.
DYING_RANK_SCRIPT = """
import os, time
if os.path.exists("died"):
    open("restarted", "w").close()
elif os.environ["SLURM_PROCID"] == "1":
    time.sleep(2)
    open("died", "w").close()
    {death}
else:
    time.sleep(600)
"""


def blamed_nodes(cluster: Cluster) -> list[str]:
    (run,) = Outputs(cluster.home / "outputs").runs()
    return [failure.host for failure in load_failures(run.lease_dir(0))]


@pytest.mark.parametrize(
    ("death", "reason"),
    [("os.kill(os.getpid(), 9)", "was killed by SIGKILL"), ("raise ValueError('no data')", "ValueError: no data")],
)
def test_dead_rank_on_second_node_triggers_restart_although_srun_keeps_waiting(
    start_cluster: StartCluster, death: str, reason: str
) -> None:
    cluster = start_cluster(accounting=False)
    cluster.put("train.py", DYING_RANK_SCRIPT.format(death=death))
    job = cluster.sbatch(f"{HEADER}launcher run srun python train.py\n")
    cluster.wait_for_state(job, "COMPLETED", 120)
    delay = (cluster.home / "restarted").stat().st_mtime - (cluster.home / "died").stat().st_mtime
    print(f"restarted after {delay:.1f} s")
    assert delay < 45
    assert blamed_nodes(cluster) == ["worker-1"]
    assert count_lines(f"failed: rank .* on worker-1 .*{reason}", cluster.home / "job.log") == 1


def test_profile_stacks_and_hang_detection_cover_rank_on_second_node(start_cluster: StartCluster) -> None:
    cluster = start_cluster(accounting=False)
    log = cluster.home / "job.log"
    script = (cluster.home / "train.py").read_text()
    cluster.put("train.py", script.replace("range(150)", "range(35)"))
    job = cluster.sbatch(f"{HEADER}{RANKS}TFT_HANG_AFTER=15 launcher run {SRUN_PYTHON}\n")
    eventually(lambda: count_lines("^step", log) >= 5, 240, "the training starts")
    cluster.run("cd && launcher profile --rank 1 --seconds 1")
    (profile,) = cluster.home.glob("outputs/**/profiles/replica-0.rank-1.*.json")
    assert "traceEvents" in profile.read_text()

    # Rank 1 works alone for longer than the hang timeout, while rank 0 waits for it.
    cluster.put("work-worker-1")
    eventually((cluster.home / "prepared.txt").exists, 60, "rank 1 works alone")
    stacks = cluster.run("cd && launcher stacks").splitlines()
    assert sorted(line.split()[-2:] for line in stacks) == [["rank", "0"], ["rank", "1"]]
    steps = count_lines("^step", log)
    eventually(lambda: count_lines("^step", log) > steps, 120, "the training continues")
    assert not blamed_nodes(cluster)

    cluster.put("hang-worker-1")
    assert eventually(lambda: blamed_nodes(cluster), 120, "the hang is detected") == ["worker-1"]
    eventually(lambda: count_lines(r"hung: rank 1 on worker-1 did not enter .* train\.py:\d+", log), 30, "the report")

    steps = count_lines("^step", log)
    eventually(lambda: count_lines("^step", log) > steps, 240, "the second attempt trains")
    cluster.root(f"scancel --signal=KILL --full {job}")
    cluster.wait_for_state(job, "CANCELLED|FAILED")
    eventually(lambda: not cluster.processes("worker-1"), 30, "no process remains on the second node")
    assert not cluster.root("find /dev/shm /tmp -mindepth 1 -name 'tft-*'", on="worker-1")
