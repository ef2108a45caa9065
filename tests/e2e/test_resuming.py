"""On a real Slurm, a run waits for maintenance, stops before its reservation ends, and resumes from an archive."""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
from collections.abc import Iterator

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.tools.sandbox import Sandbox
from launcher.tracking.watcher import load_run_state
from tests.support.advice import commands_in, wait_for_line
from tests.support.slurm_training import JOB_SCRIPT, start_run
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.release, pytest.mark.slurm]


@contextlib.contextmanager
def reservation(shell: Workspace, *fields: str) -> Iterator[None]:
    shell.sh("scontrol", "create", "reservation", "reservationname=team", "users=root", "nodes=ALL", *fields)
    try:
        yield
    finally:
        shell.sh("sh", "-c", "scontrol delete reservationname=team || true")  # Slurm purges one that has ended.


@pytest.mark.timeout(200)
def test_time_limit_that_monitor_advises_lets_pending_run_start_before_maintenance(
    shell: Workspace, sandbox: Sandbox
) -> None:
    with (
        reservation(shell, "starttime=now+20hours", "duration=600", "flags=maint,ignore_jobs"),
        start_run(shell, sandbox, submit=["--time-limit=1-00:00:00"]) as live_run,
    ):
        slurm, job = sandbox.slurm(), live_run.run.array_job_id
        eventually(
            lambda: any("maintenance" in task.reason for task in slurm.jobs(job)),
            60,
            "the run waits for the maintenance",
        )
        status = shell.launcher("monitor", live_run.run.name, "--once", "--json")
        shell.sh(*shlex.split(re.findall(r"`(scontrol update [^`]+)`", status)[0]))
        eventually(lambda: [task.state for task in slurm.jobs(job)] == ["RUNNING"] * 2, 60, "both tasks start")


@pytest.mark.timeout(400)
def test_run_saves_before_its_reservation_ends_and_new_run_resumes_from_moved_checkpoint(
    shell: Workspace, sandbox: Sandbox
) -> None:
    slurm = sandbox.slurm()
    options = ["--sbatch-flags=--reservation=team", "--time-limit=1-00:00:00", "--", "--checkpoint.enable"]
    with reservation(shell, "starttime=now", "duration=2"), start_run(shell, sandbox, submit=options) as live_run:
        run = live_run.run
        live_run.wait_for_full_quorum()
        eventually(lambda: not any(task.is_active for task in slurm.jobs(run.array_job_id)), 150, "the tasks exit")
        assert {task.state for task in slurm.jobs(run.array_job_id)} == {"FAILED"}, (
            "the tasks must exit before Slurm kills them"
        )
    step, checkpoint = list_checkpoints(run.checkpoints)[-1]
    assert step == load_run_state(run).step
    assert "the end of reservation team" in shell.launcher("monitor", run.name, "--once", "--json", code=3)

    (advice,) = commands_in(wait_for_line("continue with", run.path, "*.events.jsonl"))
    shell.sh("bash", "-ec", advice, timeout=180)
    resumed = shell.outputs.runs()[-1]
    try:
        eventually(lambda: load_run_state(resumed).step > step, 120, "the resumed run trains", interval=2)
        assert resumed.manifest().initial_step == step
    finally:
        shell.launcher("cancel", "--now", resumed.name)

    archived = checkpoint.rename(shell.root / "archived")
    shutil.rmtree(run.path)
    load = f"--checkpoint.initial_load_path={archived} --checkpoint.no_initial_load_model_only"
    resuming = shell.with_env({"TFT_EXTRA_ARGS": f"{load} --training.skip_steps=2 --training.steps={step + 2}"})
    new = shell.outputs.run_for_array(int(resuming.sh("sbatch", "--parsable", "--array=0", JOB_SCRIPT)))
    eventually(new.finished.exists, 120, "the new run finishes")
    log = new.log(0, "out").read_text()
    assert f"resuming from {archived} of {run.name} at step {step + 1}: 2 of {step + 2} steps remain" in log
    assert f"dataset debug continues at sample {4 * (step + 2) + 1:,} of" in log

    shell.launcher("export", "archived")
    assert (shell.root / "export" / "archived" / "tokenizer.json").is_file()
