"""A run of one replica group keeps its steps when it must leave a node, and outlasts a failing job script."""

import time

import pytest

from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.requeues import MAX_REQUEUES
from launcher.tracking.watcher import Watcher
from tests.production_cluster.cluster import count_lines
from tests.support.paths import REPOSITORY
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

FLAGS = "--training.steps 5000 --checkpoint.enable --checkpoint.interval 5000"


class Run:
    def __init__(self, cluster, script, nodes):
        cluster.run("launcher lighthouse up --detach")
        self.job = cluster.run(f"TFT_MIN_STEP_SECONDS=1 sbatch --parsable -N {nodes} --array=0-0 {script} {FLAGS}")
        directory = cluster.outputs.run_for_array(int(self.job))
        eventually(directory.manifest_path.exists, 180, "the run starts")
        self._watcher = Watcher.for_run(directory)
        self.state = self._watcher.state
        self.group = self.state.groups[0]
        self.wait_for_training(attempt=1)

    def wait(self, condition, what):
        def poll():
            self._watcher.poll()
            return condition()

        eventually(poll, 300, what, 1.0)

    def wait_for_training(self, attempt):
        self.wait(lambda: (self.group.attempt, self.group.state) == (attempt, GroupState.TRAINING), "the group trains")


def test_only_group_saves_on_a_drained_node_and_moves_to_an_idle_one(start_cluster):
    cluster = start_cluster(nodes=3, trainer=True)
    other_job = cluster.sbatch("#!/bin/sh\nsleep 3000\n", "--exclusive", user="bob")
    cluster.wait_for_state(other_job, "RUNNING")
    run = Run(cluster, JOB_SCRIPT, nodes=2)
    drained = run.group.nodes[-1]

    cluster.root(f"scontrol update NodeName={drained} State=DRAIN Reason=test")
    run.wait(lambda: run.state.checkpoints.steps, "the group saves")
    (saved,) = run.state.checkpoints.steps
    run.wait(lambda: run.state.step > saved + 5, "the group trains on")
    assert (run.group.attempt, list(run.state.checkpoints.steps)) == (1, [saved])

    cluster.run(f"scancel {other_job}", user="bob")
    run.wait_for_training(attempt=2)
    assert drained not in run.group.nodes

    cluster.root(f"scontrol update NodeName={drained} State=RESUME")
    vacated = run.group.nodes[0]
    node_state = f"sinfo --noheader --nodes={drained} --format=%t"
    eventually(lambda: cluster.run(node_state) == "idle", 60, "the resumed node is idle")
    cluster.run(f"launcher move {run.job} --node {vacated}")
    run.wait_for_training(attempt=3)
    assert vacated not in run.group.nodes
    assert run.group.commits == run.state.step, "no step was repeated"


def test_only_group_waits_for_the_repair_after_ten_failed_starts(start_cluster):
    cluster = start_cluster(nodes=1, trainer=True)
    header, source, rest = (REPOSITORY / JOB_SCRIPT).read_text().partition("\nsource ")
    cluster.put("job.sh", f"{header}\n[ -e ~/broken ] && exit 1{source}{rest}")
    run = Run(cluster, "~/job.sh", nodes=1)
    task = f"{run.job}_0"
    fault = cluster.put("broken")
    cluster.run(f"scancel --batch --signal=USR1 {task}")

    for count in range(1, MAX_REQUEUES + 1):
        run.wait(lambda count=count: len(run.group.latest_attempt.failed_starts) >= count, "the task fails")
        if count < MAX_REQUEUES:
            cluster.run(f"scontrol update JobId={task} StartTime=now || true")
    logs = list(cluster.outputs.lighthouses.glob("*/guardian.log"))
    eventually(lambda: count_lines("waits for its next try", *logs), 120, "the guardian postpones the task")
    start = cluster.run(f"SLURM_TIME_FORMAT=%s squeue --noheader --jobs={task} --format=%S")
    assert 800 < int(start) - time.time() <= 900
    assert "CRITICAL starts_fail" in cluster.run(f"launcher status {run.job}", code=None)

    fault.unlink()
    cluster.run(f"scontrol update JobId={task} StartTime=now")
    run.wait_for_training(attempt=2)
