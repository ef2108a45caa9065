"""A team's second day: several plain sbatch commands after one `lighthouse up`, watched by a teammate."""

from __future__ import annotations

import json
import re

import pytest

from launcher.lighthouse import LighthouseDir
from launcher.run.directory import Outputs, RunDir
from tests.production_cluster.cluster import Cluster, StartCluster, count_lines
from tests.support.invariants import run_violations
from tests.support.paths import REPOSITORY
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

LIGHTHOUSE_UP = "launcher lighthouse up --detach"
SETTINGS = """
export TFT_MIN_STEP_SECONDS=1 TFT_EXTRA_ARGS='--training.steps 5000'
export TFT_ON_ALERT='echo "$(hostname) $ALERT_TEXT" >>~/alerts'
"""


def sbatch(cluster: Cluster, arguments: str) -> RunDir:
    return cluster.outputs.run_for_array(int(cluster.run(f"{SETTINGS}sbatch --parsable {arguments}").split()[-1]))


def wait_for_steps(run: RunDir, replica: int = 0) -> None:
    eventually(lambda: count_lines('"committed":true', run.events(replica)) >= 3, 240, f"{run.name} trains", 1)


def wait_for_alert(cluster: Cluster, pattern: str) -> None:
    eventually(lambda: count_lines(pattern, cluster.home / "alerts"), 120, f"the alert {pattern}", 1)


def test_sweep_with_a_typo_is_watched_by_a_teammate(start_cluster: StartCluster) -> None:
    cluster = start_cluster(3, trainer=True)
    cluster.run(LIGHTHOUSE_UP)
    typo = sbatch(cluster, f"-J typo --array=0-1 {JOB_SCRIPT} --optimiser.lr 1e-3")
    sweep = [
        sbatch(cluster, f"-J lr{rate} --qos=grace --array=0 {JOB_SCRIPT} --optimizer.lr {rate}")
        for rate in ("3e-4", "3e-3")
    ]
    wait_for_alert(cluster, f"{typo.name}: job typo failed at its start: .*did you mean optimizer.lr")
    sweep.append(sbatch(cluster, f"-J lr1e-3 --qos=grace --array=0 {JOB_SCRIPT} --optimizer.lr 1e-3"))
    for run in sweep:
        wait_for_steps(run)
    assert len({run.manifest().lighthouse for run in sweep}) == 3
    assert [run.manifest().job_script for run in sweep] == [""] * 3

    def as_teammate(command: str, code: int = 0) -> str:
        return cluster.run(f"launcher {command}", user="bob", on="login-1", code=code)

    healthy_row = re.compile(r"lr\S+ .* 1 of 1 .* \d+\.\d{4} +HEALTHY")
    eventually(lambda: len(healthy_row.findall(as_teammate("list"))) == 3, 60, "three healthy runs with a loss", 3)
    for text in as_teammate("list"), as_teammate("status"), cluster.run("launcher status"):
        print(text)
        assert f"{typo.name} (typo) FAILED at its start" in text
    assert "did you mean optimizer.lr" in as_teammate("status typo", code=3)
    for command in "status lr3e-3", "monitor --once lr3e-3":
        text = as_teammate(command)
        assert f"{sweep[1].name} (lr3e-3)  HEALTHY" in text
        assert "checkpoints: off  guardian: running  lighthouse: up on login-0" in text
        assert "weights will be lost" in text

    cluster.sbatch("#!/bin/bash\nsleep 600\n", "--qos=high", "--nodes=3", "--exclusive", user="bob")
    for run in sweep:
        wait_for_alert(cluster, f"^login-0 {run.name}: .* is lost: preempted")
    assert count_lines("by a person|failed at its start", cluster.home / "alerts") == 1

    for run in sweep:
        cluster.run(f"launcher cancel {run.job_name()}")
        assert run_violations(run) == []
    eventually(lambda: "no run is active" in as_teammate("list"), 60, "the runs end", 3)
    assert json.loads(as_teammate("status lr3e-3 --json", code=3))["verdict"] == "cancelled"
    eventually(lambda: cluster.run("launcher lighthouse status").count("\n") == 0, 60, "one lighthouse is left", 3)
    assert "responding; free" in cluster.run("launcher lighthouse status")


def test_advice_on_outputs_and_on_resuming_an_edited_script_works(start_cluster: StartCluster) -> None:
    cluster = start_cluster(2, trainer=True, accounting=False)
    cluster.run(LIGHTHOUSE_UP)
    script = (REPOSITORY / JOB_SCRIPT).read_text().replace("\n#SBATCH ", "\n#SBATCH --exclude=worker-0\n#SBATCH ", 1)
    cluster.put("mine.sh", script.replace("\nsource ", "\necho $SLURMD_NODENAME >>~/nodes\nsource "))
    sbatch(cluster, "--array=0 ~/mine.sh --job.dump_folder ~/scratch")
    wait_for_alert(cluster, "failed at its start: .*pass --outputs")

    job = sbatch(cluster, "--array=0 ~/mine.sh --outputs ~/scratch --checkpoint.enable").array_job_id
    scratch = Outputs(cluster.home / "scratch")
    wait_for_steps(scratch.run_for_array(job))
    assert "guardian: running  lighthouse: up on login-0" in cluster.run("launcher status")
    cluster.run("launcher cancel")

    plan = cluster.run(f"unset TFT_CONFIG; launcher submit --resume {job} --dry-run")
    (advice,) = re.findall(r"To keep them, run `sbatch (.*)`", plan)
    resumed = scratch.run_for_array(sbatch(cluster, advice).array_job_id)
    wait_for_steps(resumed)
    assert resumed.manifest().initial_step >= 3
    assert (cluster.home / "nodes").read_text().split() == ["worker-1"] * 3
    print(cluster.run("launcher status"))


def test_second_array_trains_after_the_login_node_is_lost(start_cluster: StartCluster) -> None:
    cluster = start_cluster(3, trainer=True, accounting=False)
    cluster.run(LIGHTHOUSE_UP)
    cluster.log_out()
    first = sbatch(cluster, f"--array=0 {JOB_SCRIPT}")
    eventually(first.manifest_path.exists, 180, "the first run starts")
    second = sbatch(cluster, f"--array=0-1 {JOB_SCRIPT}")

    for run, replica in (first, 0), (second, 0), (second, 1):
        wait_for_steps(run, replica)
    assert LighthouseDir.for_run(second, second.manifest()).is_hosted()
    assert "guardian: running" in cluster.run(f"launcher status {second.name}")
    assert run_violations(first) == run_violations(second) == []


def test_advice_after_a_reboot_reconnects_every_run_without_another_outage(start_cluster: StartCluster) -> None:
    cluster = start_cluster(3, trainer=True, accounting=False)
    cluster.run(LIGHTHOUSE_UP)
    sweep = [sbatch(cluster, f"--array=0 {JOB_SCRIPT} --optimizer.lr {rate}") for rate in ("3e-4", "3e-3")]
    elsewhere = sbatch(cluster, f"--array=0 {JOB_SCRIPT} --outputs ~/scratch").array_job_id
    sweep.append(Outputs(cluster.home / "scratch").run_for_array(elsewhere))
    for run in sweep:
        wait_for_steps(run)
    folders = [LighthouseDir.for_run(run, run.manifest()) for run in sweep]
    cluster.power_off("login-0")
    cluster.power_on("login-0")
    for run in sweep:
        wait_for_alert(cluster, f"{run.name}: the lighthouse was lost")

    first, second = re.findall("`(launcher lighthouse .*?)`", cluster.run(LIGHTHOUSE_UP))
    cluster.run(second)
    assert re.findall("`(launcher lighthouse .*?)`", cluster.run(LIGHTHOUSE_UP)) == [first]
    cluster.run(f"TFT_LIGHTHOUSE_PORT=29510 {first}")

    for run, folder in zip(sweep, folders, strict=True):
        assert folder.takeover_terms() is not None
        assert "guardian: running  lighthouse: up on login-0" in cluster.run(f"launcher status {run.name}", code=None)
        assert len(json.loads(cluster.run(f"launcher status {run.name} --json", code=None))["incidents"]) == 1
        cluster.run(f"launcher cancel --now {run.name}")
    eventually(lambda: sum(bool(folder.address()) for folder in folders) == 1, 90, "one lighthouse is left", 1)


def test_corrected_config_applies_and_a_task_with_another_learning_rate_exits(start_cluster: StartCluster) -> None:
    cluster = start_cluster(2, trainer=True, accounting=False)
    cluster.run(f"cp $TFT_CONFIG ~/mine.toml; {LIGHTHOUSE_UP}")
    by_index = '"$@" --optimizer.lr "1e-$((3 + SLURM_ARRAY_TASK_ID))"'
    cluster.put("mine.sh", (REPOSITORY / JOB_SCRIPT).read_text().replace('"$@"', by_index))
    run = sbatch(cluster, "--hold --array=0-1 ~/mine.sh ~/mine.toml --training.steps 3 --start-wait 5")
    cluster.run(f"sleep 1; echo >>~/mine.toml; scontrol release {run.array_job_id}")
    eventually(lambda: not cluster.queue(), 240, "both tasks end", 2)

    status = json.loads(cluster.run("launcher status --json", code=None))

    assert "mine.toml changed after sbatch" in status["plan_notes"][0]
    assert sorted(cluster.job(str(run.array_job_id)).split()) == ["COMPLETED", "FAILED"]
    assert "arguments_differ" in [finding["kind"] for finding in status["findings"]]


def test_sweep_over_one_file_trains_only_its_last_job(start_cluster: StartCluster) -> None:
    cluster = start_cluster(1, trainer=True)
    command = "sbatch --parsable --hold -N 1 llama3.1-8b-pretraining.sh ~/mine.toml --training.steps 2"
    edit = 'sed "s/^lr = .*/lr = $lr/" outputs/tiny.toml >~/mine.toml'
    jobs = cluster.run(f"unset TFT_CONFIG; for lr in 1e-3 2e-3 3e-3; do {edit}; {command}; done").split()
    eventually(lambda: cluster.run(f"sacct --noheader --jobs={jobs[-1]}"), 60, "the accounting has the jobs")
    cluster.run(f"scontrol release {','.join(jobs)}")
    eventually(lambda: not cluster.queue(), 240, "the jobs end", 2)

    assert list(map(cluster.job, jobs)) == ["FAILED", "FAILED", "COMPLETED"]
    assert "mine.toml changed after sbatch" in cluster.run(f"launcher status {jobs[0]}", code=None)
