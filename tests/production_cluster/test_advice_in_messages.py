"""Run the commands in errors, alerts and hints as an ordinary user. ``test_advice.py`` covers most findings."""

import re
import shlex
import shutil

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events.event_types import WeightsEvent
from launcher.run.directory import Outputs
from tests.production_cluster.advised_user import AdvisedUser
from tests.production_cluster.cluster import count_lines
from tests.support.advice import commands_in, line_with, wait_for_line
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

LIGHTHOUSE_UP = "launcher lighthouse up --detach"
#: What the W&B client calls for the "Stop run" button.
PRESS_STOP = "from launcher.run.wandb_run import Path, cancel_run; cancel_run(Path('outputs/torchft/{}'), print)"
#: What the task that hosts the guardian calls before it exits.
EXIT_HOST = """
import pathlib, time
from launcher.jobs.host_exit import RunDir, process_last_checkpoints
process_last_checkpoints(RunDir(pathlib.Path("outputs/torchft/tft-1")), time.monotonic() + 5)
"""


def stop_and_check_save(user, message):
    output = user.paste(message)
    assert not user.cluster.queue()
    assert list_checkpoints(user.run.checkpoints)[-1][0] == user.step()
    return output


def resume_and_check_step(user, message):
    step = user.step()
    output = user.paste(message)
    user.wait_for_training(0)
    assert user.run.manifest().initial_step == step
    return output


def wait_for_steps(run):
    steps = count_lines('"committed":true', run.events(0))
    eventually(lambda: count_lines('"committed":true', run.events(0)) > steps + 2, 240, f"{run.name} trains", 1)
    assert count_lines('"kind":"launch"', run.events(0)) == 1


def test_hints_to_stop_and_resume(start_cluster):
    cluster = start_cluster(1, trainer=True)
    user = AdvisedUser(cluster, "0")
    user.wait_for_training(0)
    cluster.run("set -m; launcher monitor >~/monitor.log 2>&1 </dev/null & echo $! >~/pid")
    wait_for_line("quorum", cluster.home, "monitor.log")
    cluster.run("kill -INT $(cat ~/pid)")
    stop_and_check_save(user, wait_for_line("is still active", cluster.home, "monitor.log"))

    cluster.run(f"TFT_RUN={user.run.name} sbatch --wait --array=0 {JOB_SCRIPT}", code=None)
    hints = resume_and_check_step(user, wait_for_line("which has ended", cluster.outputs.root, "**/*.err"))
    output = stop_and_check_save(user, f"`{line_with('launcher cancel', hints).strip()}`")
    resume_and_check_step(user, line_with("resume with", output))

    folder = f"outputs/torchft/{user.run.name}"
    press_stop = f"python -c {shlex.quote(PRESS_STOP.format(user.run.name))}"
    output = cluster.run(f"chmod u-w {folder}; {press_stop}; chmod u+w {folder}")
    stop_and_check_save(user, line_with("could not cancel", output))


def test_bad_weights_suspended_tasks_and_a_deleted_directory(start_cluster):
    cluster = start_cluster(2, trainer=True)
    user = AdvisedUser(cluster, "0-1", "--checkpoint.interval=2 --checkpoint.keep_latest_k=2 --keep-every 4")
    user.wait_for_training(0, 1)
    eventually((user.run.checkpoints / "step-4").exists, 60, "a checkpoint")
    step = user.step() + 1000
    for group in 0, 1:
        user.add_event(group, WeightsEvent(step=step, hash=str(group), rank=0, quorum_id=1000))
    user.paste(user.wait_for("weights_differ"))
    assert not cluster.queue()
    resume = f"`launcher submit --resume {user.run.name}/checkpoint/step-4`"
    user.paste(resume)
    user.wait_for_training(0, 1)
    assert not user.message("weights_differ")

    eventually(lambda: list_checkpoints(user.run.checkpoints), 60, "the run's first checkpoint")
    cluster.root(f"scontrol suspend {user.run.array_job_id}")
    saved = list_checkpoints(user.run.checkpoints)
    user.paste(line_with("could not save", cluster.run("launcher cancel", code=1)))
    assert not cluster.queue()
    assert list_checkpoints(user.run.checkpoints)[-1] >= saved[-1]

    user.paste(resume)
    user.wait_for_training(0, 1)
    shutil.rmtree(user.run.path.rename(cluster.directory / "deleted"), ignore_errors=True)
    user.paste(line_with("was deleted", user.status(user.run.name)))
    assert not cluster.queue()


def test_cancel_now_ends_the_wait_for_a_save(start_cluster):
    cluster = start_cluster(1, trainer=True)
    user = AdvisedUser(cluster, "0", "--checkpoint.interval=2", lighthouse="--no-act")
    user.wait_for_training(0)
    eventually(lambda: list_checkpoints(user.run.checkpoints), 60, "the run's first checkpoint")
    user.signal_rank(0, "STOP")
    saved = list_checkpoints(user.run.checkpoints)
    cluster.run("launcher cancel >~/cancel.log 2>&1 </dev/null &")
    user.paste(wait_for_line("To stop it immediately", cluster.home, "cancel.log"))
    assert not cluster.queue()
    assert list_checkpoints(user.run.checkpoints)[-1] >= saved[-1]


def test_missing_uploads_and_wandb_alerts(start_cluster):
    cluster = start_cluster(1, trainer=True)
    cluster.run("mkdir ~/bucket; echo export WANDB_MODE=offline WANDB_PROJECT=team >>~/.profile")
    user = AdvisedUser(cluster, "0", "--storage file:///home/alice/bucket", lighthouse="--no-act")
    user.wait_for_training(0)
    user.follow("wandb_off", healthy=[0], then_training=[0])

    cluster.run("chmod -R u-w ~/bucket; launcher cancel")
    cluster.log_out()
    alert = line_with("before all uploads", cluster.run(f"python -c {shlex.quote(EXIT_HOST)}"))
    cluster.run("chmod -R u+w ~/bucket")
    user.paste(alert)
    assert (cluster.home / f"bucket/tft-1/checkpoint/step-{user.step()}/.metadata").exists()

    cluster.run(f"sbatch --wait --array=0 {JOB_SCRIPT} --resume file:///home/alice/bucket/tft-1", code=None)
    resume_and_check_step(user, wait_for_line("does not download", cluster.outputs.root, "**/*.err"))


def test_missing_busy_and_surplus_lighthouses(start_cluster):
    cluster = start_cluster(3, trainer=True, accounting=False)
    scratch = Outputs(cluster.home / "scratch")

    def sbatch(arguments=""):
        command = f"sbatch --parsable --array=0 {JOB_SCRIPT} --training.steps=5000 {arguments}"
        return int(cluster.run(f"TFT_MIN_STEP_SECONDS=1 {command}"))

    def run_last_command(message):
        cluster.run(f"{commands_in(message)[-1]} </dev/null")

    cluster.run(f"{LIGHTHOUSE_UP} --port 29520; {LIGHTHOUSE_UP} --port 29521")
    run_last_command(cluster.run("launcher lighthouse down", code=2))
    (port,) = set(re.findall(r":(2952\d)", cluster.run("launcher lighthouse status")))
    without_guardian = f"{LIGHTHOUSE_UP} --port {port} --no-act"
    run_last_command(cluster.run(without_guardian, code=2))

    first = cluster.outputs.run_for_array(sbatch())
    run_last_command(wait_for_line("no lighthouse is published", first.path, "*.err"))
    wait_for_steps(first)
    cluster.run(f"launcher lighthouse down </dev/null; {LIGHTHOUSE_UP} --no-act")

    elsewhere = scratch.run_for_array(sbatch("--outputs ~/scratch"))
    run_last_command(wait_for_line("serves another outputs", cluster.outputs.root, "**/*.err"))
    wait_for_steps(elsewhere)

    rejected = cluster.outputs.run_for_array(sbatch())
    run_last_command(wait_for_line("already serves run", rejected.path, "*.err"))
    wait_for_steps(cluster.outputs.run_for_array(sbatch()))
    wait_for_steps(first)


def test_alerts_restore_the_lighthouse_of_a_run_in_another_outputs_directory(start_cluster):
    cluster = start_cluster(1, trainer=True, accounting=False)
    cluster.run(f"{LIGHTHOUSE_UP} --outputs ~/scratch")
    settings = "TFT_MIN_STEP_SECONDS=1 TFT_ON_ALERT='echo $ALERT_TEXT >>~/alerts'"
    cluster.run(f"{settings} sbatch --array=0 {JOB_SCRIPT} --outputs ~/scratch --training.steps=5000")
    run = Outputs(cluster.home / "scratch").run_for_array(1)
    wait_for_steps(run)

    def follow(text):
        (command,) = commands_in(wait_for_line(text, cluster.home, "alerts"))
        cluster.run(command)
        restored = "guardian: running  lighthouse: up on login-0"
        eventually(lambda: restored in cluster.run("launcher status", code=None), 60, "the lighthouse is back", 3)
        wait_for_steps(run)

    cluster.log_out()
    follow("To move them")
    cluster.run("launcher lighthouse down --outputs ~/scratch </dev/null")
    follow("no guardian is running: all")


def test_guardian_on_another_machine(start_cluster):
    cluster = start_cluster(1, accounting=False)
    for command in "submit", "doctor":
        output = cluster.run(f"cd; ulimit -t 600; launcher {command} -- sleep 900", code=None)
        (advice,) = [each for each in commands_in(" ".join(output.split())) if "--act" in each]
        cluster.wait_for_state("1", "RUNNING")
        for machine in "login-0", "login-1":
            cluster.log_out(machine)
        cluster.run(f"cd; {advice} >{command}.log 2>&1 </dev/null &", on="login-1")
        eventually(lambda: "guardian: running" in cluster.run("cd; launcher status", code=None), 60, "a guardian", 3)
    assert count_lines('"kind":"launch"', Outputs(cluster.home / "outputs").run_for_array(1).events(0)) == 1
