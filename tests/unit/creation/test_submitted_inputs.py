"""A file that changes while a plain sbatch is queued: a sweep's earlier jobs stop, and a correction applies."""

import os
import time
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.project_paths import TORCHTITAN_JOB
from launcher.config.setting_layers import resolve_settings
from launcher.creation.submitted_inputs import changed_file_warnings, defining_files, reject_overwritten_experiment
from launcher.slurm.commands import Slurm
from tests.support.paths import REPOSITORY

SHIPPED = (REPOSITORY / TORCHTITAN_JOB).read_text()
TASK = {"SLURM_JOB_ID": "52", "SLURM_ARRAY_JOB_ID": "50", "SLURM_ARRAY_TASK_ID": "0", "SLURM_ARRAY_TASK_MAX": "1"}
COMMAND = "gpu 1 /clone|job.sh a.toml"


@pytest.fixture(autouse=True)
def _config(project):
    Path("a.toml").touch()


def is_stopped(fake_run, *, edited_after=10, twin_after=11, twin=f"60|1|{COMMAND}", own=COMMAND, **details):
    """Start job 50, whose config and twin are ``edited_after`` and ``twin_after`` seconds newer than the job."""
    submitted_at = int(os.stat("a.toml").st_ctime) - edited_after
    twin_time = time.strftime("%FT%T", time.localtime(submitted_at + twin_after))
    script = details.get("script", SHIPPED)
    fake_run.on("squeue", out=f"50|0|{own}\n{twin}\n", code=details.get("code", 0))
    for job, arguments in [("50_0", "a.toml"), ("60", details.get("twin_arguments", "a.toml"))]:
        line = f"sbatch -J name-{job} ./job.sh {arguments}"
        source = details.get("submit_line_in")
        record = f"JobId={job} SubmitTime={twin_time}\n Command=/clone/job.sh\n"
        fake_run.on("scontrol", "show", "job", job, out=record + f" SubmitLine={line}\n" * (source == "scontrol"))
        query = ["sacct", "--noheader", "--parsable2", "--allocations", "--format=SubmitLine", f"--jobs={job}"]
        fake_run.on(*query, out=f"{line}\n{line}\n", code=int(source != "sacct"))
    fake_run.on("scontrol", "write", "batch_script", "50_0", out=script)
    fake_run.on("scontrol", "write", "batch_script", "60", out=details.get("twin_script", script))
    env = TASK | details.get("env", {})
    try:
        reject_overwritten_experiment([Path("a.toml")], submitted_at, env, Slurm(fake_run))
    except UsageError as error:
        return "a.toml changed after sbatch" in str(error)
    return False


AT_ONCE = {"edited_after": 0, "twin_after": 0}
AFTER_SLEEP = {"edited_after": -1, "twin_after": 0}
#: Slurm 24.11 and 26.05 do not list a job script's arguments in the queue.
HIDDEN = {"own": "gpu 1 /clone|job.sh", "twin": "60|1|gpu 1 /clone|job.sh"}
OTHER_FLAGS = {**HIDDEN, "twin_arguments": "a.toml --optimizer.lr 1"}
SWEEPS = {
    "by hand": {},
    "in a loop": AT_ONCE,
    "in a loop, with the arguments in sacct": {**AT_ONCE, **HIDDEN, "submit_line_in": "sacct"},
    "in a loop, with the arguments in scontrol": {**AT_ONCE, **HIDDEN, "submit_line_in": "scontrol"},
    "by hand, with arguments that Slurm hides": HIDDEN,
    "in a loop, with a profile exported": {**AT_ONCE, "env": {"TFT_PROFILE": "h100"}},
    "in a loop, with another directive": {**AT_ONCE, "script": f"#SBATCH --time=5\n{SHIPPED}"},
    "in a loop, with arguments that Slurm hides": {**AT_ONCE, **HIDDEN},
    "with a variable": {"env": {"TFT_EXTRA_ARGS": "--training.steps 5"}},
    "with an edited job script": {"script": f"module load cuda\n{SHIPPED}"},
}
INNOCENT = {
    "no edit": {"edited_after": -5},
    "a correction for the only job": {"twin": ""},
    "a correction for two identical jobs": {"twin_after": 2},
    "a correction for a later job of the user": {"twin": f"40|1|{COMMAND}"},
    "a sweep by flags": {"twin": f"60|1|{COMMAND} --optimizer.lr 1"},
    "a sweep by size": {"twin": f"60|3|{COMMAND}"},
    "a sweep by job script": {"twin_script": f"export NCCL_ALGO=Ring\n{SHIPPED}"},
    "a fast sweep by flags": {**AT_ONCE, "twin": f"60|1|{COMMAND} --optimizer.lr 1"},
    "a sweep by variables, after `sleep 1`": {**AFTER_SLEEP, "env": {"TFT_EXTRA_ARGS": "--optimizer.lr 1"}},
    "a sweep by flags that Slurm hides, after `sleep 1`": {**AFTER_SLEEP, **OTHER_FLAGS},
    "a correction in a sweep by flags in sacct": {**OTHER_FLAGS, "submit_line_in": "sacct"},
    "a correction in a sweep by flags in scontrol": {**OTHER_FLAGS, "submit_line_in": "scontrol"},
    "a failed query": {"code": 1},
}


@pytest.mark.parametrize("sweep", SWEEPS)
def test_earlier_job_of_a_sweep_over_one_file_stops(fake_run, sweep):
    assert is_stopped(fake_run, **SWEEPS[sweep])


@pytest.mark.parametrize("form", INNOCENT)
def test_other_jobs_train(fake_run, form):
    assert not is_stopped(fake_run, **INNOCENT[form])


@pytest.mark.parametrize(
    ("age", "warning"), [(60, "changed after sbatch"), (0, "was written in the same second"), (-1, None)]
)
@pytest.mark.parametrize("file", ["a.toml", "mine.yaml"])
def test_plan_names_a_file_that_is_newer_than_the_job(file, age, warning):
    Path("mine.yaml").write_text("start_wait: 5")
    os.utime(file, (1e9, 1e9))  # As after `rsync -a`.
    files = defining_files(resolve_settings({"config": "a.toml"}, {}, "mine.yaml"), "")

    notes = changed_file_warnings(files, int(os.stat(file).st_ctime) - age)

    assert [warning in note for note in notes if note.startswith(f"warning: {file} ")] == ([True] if warning else [])


@pytest.mark.parametrize("changed", ["link", "target"])
def test_plan_names_a_linked_config_if_the_link_or_its_target_is_newer(changed):
    link = Path("link.toml")
    link.symlink_to("a.toml")
    time.sleep(0.05)
    submitted_at = time.time()
    time.sleep(0.05)
    assert not list(changed_file_warnings([link], submitted_at))
    os.utime(link, follow_symlinks=changed == "target")
    assert list(changed_file_warnings([link], submitted_at))
