"""`launcher run` lets the ranks save when a stop is planned, and passes their exit code to the job script."""

from __future__ import annotations

import pytest

from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.waiting import eventually

pytestmark = pytest.mark.release
HEADER = "#!/bin/bash\n#SBATCH --exclusive --mem=0 --open-mode=append --output=job.log\n"
#: On a signal, the first task needs longer to save than the others.
TRAINING = """
import os, signal, sys, time

def save(number, frame):
    time.sleep(8 if os.environ["SLURM_PROCID"] == "0" else 0)
    print("saved after", signal.Signals(number).name, flush=True)
    sys.exit(99)

signal.signal(signal.SIGTERM, save)
signal.signal(signal.SIGUSR1, save)
print("training", flush=True)
time.sleep(1000)
"""
JOB = f'{HEADER}launcher run srun python save.py\necho "exit code $?"\n'


def test_cancel_lets_supervised_command_save_before_other_slurm_steps_get_sigterm(start_cluster: StartCluster) -> None:
    cluster = start_cluster(accounting=False)
    cluster.put("save.py", TRAINING)
    other_step = "srun --overlap -N1 -n1 sh -c 'trap \"echo other step\" TERM; sleep 1000 & wait' &"
    cluster.sbatch(f"{HEADER}{other_step}\nlauncher run srun --overlap python save.py\necho end\n", "--nodes=2")
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("^training", log) == 2, 120, "both tasks")
    cluster.run("cd; launcher cancel", timeout=200)
    assert count_lines("saved after SIGTERM", log) == 2
    assert "other step" not in log.read_text().partition("saved after")[0]


def test_launcher_run_returns_commands_exit_code_without_restart_after_scancel_usr1(
    start_cluster: StartCluster,
) -> None:
    cluster = start_cluster(accounting=False)
    cluster.put("save.py", TRAINING)
    job = cluster.sbatch(JOB, "--nodes=2")
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("^training", log) == 2, 120, "both tasks")
    cluster.run(f"scancel --signal=USR1 {job}")
    cluster.wait_for_state(job, "COMPLETED", 60)
    assert count_lines("saved after SIGUSR1", log) == 2
    assert count_lines("^exit code 99$", log) == count_lines("launching", log) == 1


def test_launcher_run_does_not_restart_command_after_slurms_time_limit_warning_sigterm(
    start_cluster: StartCluster,
) -> None:
    cluster = start_cluster(nodes=1, accounting=False)
    cluster.put("save.py", TRAINING)
    job = cluster.sbatch(JOB.replace(HEADER, f"{HEADER}#SBATCH --time=10 --signal=TERM@540\n"))
    cluster.wait_for_state(job, "COMPLETED", 150)
    log = cluster.home / "job.log"
    assert count_lines("^exit code 99$", log) == count_lines("launching", log) == 1


@pytest.mark.parametrize("code", [99, 0])
def test_preempted_job_script_gets_commands_exit_code_and_is_requeued(start_cluster: StartCluster, code: int) -> None:
    cluster = start_cluster(nodes=1)
    cluster.put("save.py", TRAINING.replace("99", str(code)))
    job = cluster.sbatch(JOB, "--qos=grace")
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("^training", log), 120, "the task")
    urgent = cluster.sbatch("#!/bin/bash\ntrue\n", "--qos=high", "--exclusive", user="bob")
    eventually(lambda: count_lines(f"^exit code {code}$", log), 90, "the exit code")
    cluster.wait_for_state(urgent, "COMPLETED", 40)
    assert count_lines("^training", log) == 1 or "Restarts=1" in cluster.root(f"scontrol show job {job}")
    eventually(lambda: count_lines("^training", log) == 2, 120, "the requeued job")
    assert not count_lines("failed:", log)


def test_requeue_at_the_time_limit_lets_all_tasks_save(start_cluster: StartCluster) -> None:
    cluster = start_cluster(accounting=False)
    cluster.put("save.py", TRAINING)
    cluster.sbatch(f"{HEADER}launcher run --requeue srun python save.py\n", "--nodes=2", "--time=2")
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("^training", log) == 4, 300, "the requeued job")
    assert count_lines("saved after SIGTERM", log) == 2


def test_command_is_not_restarted_in_a_cancelled_job(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1, accounting=False, KillWait=60)
    cluster.put("save.py", TRAINING)
    # As on sites where only the job script and the steps receive SIGTERM, the launcher does not notice the signal.
    job = cluster.sbatch(JOB.replace(HEADER, f"{HEADER}trap '' TERM\n"))
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("^training", log), 120, "the task")
    cluster.run(f"scancel {job}")
    cluster.wait_for_state(job, "CANCELLED", 100)
    assert count_lines("launching", log) == count_lines("was stopped by SIGTERM", log) == 1
