"""Every task trains what was submitted, whoever starts the task and whatever its shell exports."""

import json

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.project_paths import CONVENTIONAL_JOB, TORCHTITAN_JOB
from tests.production_cluster.cluster import count_lines
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]
FLAGS = "--training.steps 5000 --training.seq_len 16 --checkpoint.enable --checkpoint.interval 2"
SLOW = "export TFT_MIN_STEP_SECONDS=0.3"


def wait_for_steps(run, replica=0, count=5):
    def commits():
        return count_lines('"committed":true', run.events(replica))

    wanted = commits() + count
    eventually(lambda: commits() >= wanted, 240, f"replica {replica} trains", 0.5)


def test_resubmitted_group_and_guardian_have_the_runs_settings(start_cluster):
    cluster = start_cluster(2, trainer=True, accounting=False)
    cluster.put("mine.yaml", "after_checkpoint: echo $ARCHIVE >~/copied\nvariables: {ARCHIVE: archive}\n")
    cluster.run("launcher lighthouse up --detach --with-run")
    options = "--profile ~/mine.yaml --keep-every 4 --compare-every 4 --checkpoint.keep_latest_k 2"
    job = cluster.run(f"{SLOW}; sbatch --parsable --array=0-1 {TORCHTITAN_JOB} {options} {FLAGS}")
    run = cluster.outputs.run_for_array(int(job))
    wait_for_steps(run, count=10)
    cluster.run(f"scancel {job}_0")
    cluster.wait_for_state(f"{job}_0", "CANCELLED")

    cluster.run(f"TFT_RUN={run.name} TFT_KEEP_EVERY=0 sbatch --array=0 {TORCHTITAN_JOB}")
    wait_for_steps(run, count=12)

    steps = [step for step, _ in list_checkpoints(run.checkpoints)]
    assert set(range(4, steps[-1], 4)) <= set(steps)
    eventually(lambda: count_lines("archive", cluster.home / "copied"), 60, "the command has the profile's variable")
    cluster.run("launcher cancel", timeout=200)
    eventually(lambda: not cluster.processes("login-0"), 120, "the lighthouse exits with its run", 1)


def test_conventional_job_from_an_array_task_survives_a_signal_and_is_cancelled(start_cluster):
    cluster = start_cluster(2, trainer=True, accounting=False)
    inherited = "SLURM_ARRAY_JOB_ID=900 SLURM_ARRAY_TASK_ID=3 SLURM_ARRAY_TASK_COUNT=4"
    job = cluster.run(f"{SLOW}; {inherited} sbatch --parsable -N 2 {CONVENTIONAL_JOB} {FLAGS}")
    run = cluster.outputs.run_for_array(int(job))
    wait_for_steps(run)

    for name in "USR1", "USR2":  # Like `--signal=USR1@N`, this signals the steps but not the job script.
        cluster.run(f"scancel --signal={name} {job}")
    wait_for_steps(run, count=10)

    status = json.loads(cluster.run("launcher status --json"))
    assert (status["incidents"], count_lines('"kind":"launch"', run.events(0))) == ([], 1)
    assert cluster.outputs.conventional_job(job).samefile(run.path)
    assert not run.path.is_symlink()
    cluster.run("launcher cancel", timeout=200)
    cluster.wait_for_state(job, "CANCELLED|COMPLETED")
    assert run.name in cluster.run(f"launcher submit --dry-run --resume outputs/classic/{job}", timeout=200)
