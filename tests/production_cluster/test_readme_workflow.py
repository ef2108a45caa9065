"""The README's workflows, run by an ordinary user."""

import re

from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.slurm_training import recorded_results
from tests.support.waiting import eventually

COMMIT = r'"committed": ?true'
TWO_NODE_JOB = """#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --exclusive --mem=0 --requeue --open-mode=append --output=job.log
head=$(scontrol show hostnames | head -n 1)
launcher run srun torchrun --nnodes=2 --nproc-per-node=1 --rdzv-backend=c10d --rdzv-endpoint="$head:29500" train.py 30
"""


def test_replica_group_recovers_after_its_node_is_marked_down(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=3, trainer=True)
    assert "lighthouse up at" in cluster.run("launcher lighthouse up --detach")
    job = cluster.run(
        "export TFT_MIN_STEP_SECONDS=0.5 TFT_EXTRA_ARGS='--training.steps 5000'\n"
        "sbatch --parsable --array=0-1 llama3.1-8b-pretraining-torchft.sh"
    )
    cluster.run("launcher monitor >~/monitor.log 2>&1 &", on="login-1")
    monitor = cluster.home / "monitor.log"
    run = cluster.outputs.run_for_array(int(job))
    eventually(lambda: all(count_lines(COMMIT, run.events(group)) >= 3 for group in (0, 1)), 240, "both groups train")

    lost_node = cluster.job(f"{job}_1", "%N")
    cluster.root(f"scontrol update nodename={lost_node} state=down reason=drill")

    eventually(lambda: count_lines(r"replica 1 RECOVERED.*\(node down\)", monitor), 240, "the monitor shows recovery")
    assert count_lines("1 of 2 replica groups; replica 1 LOST", monitor)
    assert count_lines("replica 1 healed from replica 0", monitor)
    assert cluster.job(job, "%u %T").splitlines() == ["alice RUNNING"] * 2
    assert cluster.job(f"{job}_1", "%N") != lost_node
    assert not count_lines(r"replica 0 launched \(attempt 2\)", monitor)

    commits = count_lines(COMMIT, run.events(1))
    eventually(lambda: count_lines(COMMIT, run.events(1)) >= commits + 3, 60, "the replacement keeps training")
    cluster.run("launcher cancel")
    eventually(lambda: not cluster.queue(), 120, "the queue is empty")
    assert {len(hashes) for hashes in recorded_results(run)["hash"].values()} == {1}, "the groups' weights differ"


def test_two_node_command_resumes_after_a_rank_is_killed(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=2)
    job = cluster.sbatch(TWO_NODE_JOB)
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("^step 11 ", log), 240, "the first checkpoint is saved", interval=0.1)

    # The launcher's helper processes inherit the rank's environment, so only the command line identifies the rank.
    (rank,) = [process for process in cluster.processes("worker-1") if process.cmdline()[1:3] == ["-u", "train.py"]]
    rank.kill()

    eventually(lambda: not cluster.queue(), 240, "the job finishes")
    assert cluster.job(job) == "COMPLETED"
    started_at, resumed_at = map(int, re.findall(r"started on worker-1 at step (\d+)", log.read_text()))
    assert started_at == 0
    assert 10 <= resumed_at < 30
    assert count_lines("^step 30 ", log) == 1
