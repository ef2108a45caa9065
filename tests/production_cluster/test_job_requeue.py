"""`launcher run` requeues its own job reliably, on a cluster with `proctrack/cgroup`."""

from __future__ import annotations

import time

import pytest

from tests.production_cluster.cluster import StartCluster, count_lines, needs_cgroups
from tests.support.advice import commands_in, line_with, wait_for_line
from tests.support.waiting import eventually

pytestmark = pytest.mark.release
HEADER = "#!/bin/bash\n#SBATCH --exclusive --mem=0 --open-mode=append --output=job.log\n"
#: Crashes on worker-0 and runs elsewhere.
COMMAND = "sh -c 'echo started on $(hostname); [ $(hostname) != worker-0 ] || kill -9 $$; sleep 1000'"
#: A node check that fails on worker-0.
HOARD_ONCE = "import os\nif not os.path.exists('killed'):\n  open('killed', 'w')\n  [b'x' * 2**27 for _ in range(64)]\n"
NODE_CHECK = '[ "$(hostname)" != worker-0 ]'


@needs_cgroups
@pytest.mark.parametrize("prefix", ["", "exec ", "trap 'exit 1' TERM\n"], ids=["plain", "exec", "trap"])
def test_launcher_run_moves_job_off_faulty_node_in_about_a_minute(start_cluster: StartCluster, prefix: str) -> None:
    cluster = start_cluster(short_timers=False, accounting=False, KillWait=180)
    cluster.put("slurm/node-check.sh", NODE_CHECK)
    cluster.sbatch(f"{HEADER}{prefix}launcher run {COMMAND}\n")
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("is requeued", log), 120, "the decision to requeue")
    decided = time.monotonic()
    eventually(lambda: count_lines("launching.*worker-1", log), 120, "the start on worker-1")
    seconds = time.monotonic() - decided
    print(f"moved in {seconds:.0f} s")
    assert seconds < 60 + 15 + 3  # Including the Epilog and the Prolog.
    assert cluster.job(1, "%x") == "worker-0"


@pytest.mark.parametrize(
    ("option", "reserved", "excluded"),
    [("--reservation=team", "0", ""), ("--nodelist=worker-0", "", ""), ("--reservation=team", "[0-1]", "worker-0")],
    ids=["full reservation", "node list", "reservation with a spare"],
)
def test_requeued_job_excludes_faulty_node_only_if_it_may_use_another(
    start_cluster: StartCluster, option: str, reserved: str, excluded: str
) -> None:
    cluster = start_cluster(nodes=3, accounting=False)
    cluster.put("slurm/node-check.sh", NODE_CHECK)
    if reserved:
        times = "StartTime=now Duration=1-0"
        cluster.root(f"scontrol create reservation Reservation=team {times} Users=alice Nodes=worker-{reserved}")
    job = cluster.sbatch(f"{HEADER}launcher run {COMMAND}\n", option)
    log = cluster.home / "job.log"
    eventually(lambda: "Restarts=0" not in cluster.root(f"scontrol show job {job}"), 200, "the requeue")
    launches = count_lines("launching", log)
    eventually(lambda: count_lines("launching", log) > launches, 120, "the next start")
    assert cluster.job(job, "%x") == excluded


def test_requeue_option_makes_job_requeueable_despite_site_default_unless_script_has_no_requeue(
    start_cluster: StartCluster,
) -> None:
    cluster = start_cluster(nodes=3, accounting=False, JobRequeue=0)
    lines = {
        "flag": "launcher run --requeue",
        "plain": "launcher run",
        "no": "#SBATCH --no-requeue\nlauncher run --requeue",
    }
    jobs = {}
    for name, line in lines.items():
        jobs[name] = cluster.sbatch(f"{HEADER}{line} sh -c 'echo started; sleep 1000'\n", f"--output={name}.log")
    for name, job in jobs.items():
        log = cluster.home / f"{name}.log"
        eventually(lambda log=log: count_lines("^started", log), 120, "the command")
        assert ("Requeue=1" in cluster.root(f"scontrol show job {job}")) is (name == "flag")
        assert count_lines("cannot be requeued.*#SBATCH --requeue", log) == (name != "flag")


def test_requeue_decided_while_slurmctld_is_down_succeeds_when_it_returns(start_cluster: StartCluster) -> None:
    cluster = start_cluster(accounting=False)
    cluster.put("slurm/node-check.sh", NODE_CHECK)
    cluster.sbatch(f"{HEADER}echo waiting; until [ -e go ]; do sleep 1; done\nlauncher run {COMMAND}\n")
    log = cluster.home / "job.log"
    eventually(lambda: count_lines("waiting", log), 60, "the job script")
    cluster.stop_controller()
    cluster.put("go")
    eventually(lambda: count_lines("is requeued", log), 120, "the decision to requeue")
    time.sleep(15)  # Longer than one query.
    cluster.start_controller()
    eventually(lambda: count_lines("started on worker-1", log), 180, "the start on worker-1")


def test_monitor_act_releases_job_held_after_failed_prolog(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=3, accounting=False, SchedulerParameters="sched_interval=1")
    cluster.put("slurm/node-check.sh", NODE_CHECK)
    cluster.set_prolog("false", node="worker-1")
    job = cluster.sbatch(f"{HEADER}launcher run {COMMAND}\n")
    log = cluster.home / "job.log"
    eventually(lambda: "held" in cluster.job(job, "%r"), 120, "the hold")
    assert count_lines(f"scontrol release {job}.*monitor --act tft-{job}", log) == 1
    _, start_guardian = commands_in(line_with("scontrol release", log.read_text()))
    cluster.run(f"cd; {start_guardian} >monitor.log 2>&1 </dev/null &")
    eventually(lambda: count_lines("started on worker-2", log), 120, "the start on worker-2")


@needs_cgroups
def test_afterok_job_starts_after_a_run_that_survived_an_oom_kill(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1, accounting=False, memory_mb=1000)
    cluster.put("once.py", f"{HOARD_ONCE}print(file=open('finished', 'a'))\n")
    cluster.run("cd; launcher submit -- python once.py")
    dependent = cluster.sbatch("#!/bin/bash\ntrue\n", "--dependency=afterok:1")
    cluster.wait_for_state(dependent, "COMPLETED", 240)
    assert count_lines("the node ran out of memory", *cluster.home.glob("outputs/torchft/tft-1/*.err"))
    assert (cluster.home / "finished").read_text() == "\n"


@needs_cgroups
def test_advice_starts_the_afterok_job_of_a_job_script_that_survived_an_oom_kill(start_cluster):
    cluster = start_cluster(nodes=1, accounting=False, memory_mb=1000)
    cluster.put("once.py", HOARD_ONCE)
    job = cluster.sbatch(f"{HEADER}launcher run python once.py\n")
    dependent = cluster.sbatch("#!/bin/bash\ntrue\n", f"--dependency=afterok:{job}")
    (command,) = commands_in(wait_for_line("Dependency=afterany", cluster.home, "job.log"))
    cluster.wait_for_state(job, "OUT_OF_MEMORY")
    cluster.run(command.replace("=ID", f"={dependent}"))
    cluster.wait_for_state(dependent, "COMPLETED")
