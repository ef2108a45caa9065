"""The conventional job on a real Slurm. ``tests/production_cluster`` has its slow tests."""

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events.launcher_log import read_recent_events
from launcher.common.project_paths import CONVENTIONAL_JOB
from launcher.replica_group.attempt_progress import highest_trained_step
from tests.support.processes import rank_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(400)]


def test_job_on_two_nodes_restarts_after_a_crash_and_saves_when_cancelled(cluster, sandbox):
    shell = cluster.with_env({"TFT_MIN_STEP_SECONDS": "0.3"})
    flags = "--training.steps=5000", "--checkpoint.enable", "--checkpoint.interval=2"
    job = int(shell.sh("sbatch", "--parsable", "--nodes=2", str(CONVENTIONAL_JOB), *flags))
    run = shell.outputs.run_for_array(job)

    def events():
        return list(read_recent_events(run.events(0)))

    try:
        eventually(lambda: list_checkpoints(run.checkpoints), 180, "the job saves")
        rank_of(run, 0, node=1).kill()
        eventually(lambda: any(event.kind == "exit" for event in events()), 60, "the attempt fails")
        failed_at = highest_trained_step(events())
        eventually(lambda: highest_trained_step(events()) > failed_at, 120, "the job trains again")

        assert f"--resume {run.name}" in shell.launcher("cancel", str(job))
    finally:
        shell.sh("scancel", str(job))
        eventually(lambda: not any(task.is_active for task in sandbox.slurm().jobs(job)), 60, "the job ends")

    assert max(step for step, _ in list_checkpoints(run.checkpoints)) == highest_trained_step(events())
    first_steps = [event for event in events() if event.kind == "metrics" and event.step == 1]
    assert len(first_steps) == 1, "the restart must load the checkpoint"
