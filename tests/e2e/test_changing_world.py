"""Runs on a real Slurm while their clone is updated, their files are edited or purged, and the login node fails."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psutil
import pytest

from launcher.lighthouse import LighthouseDir
from launcher.run.module_copies import read_module
from launcher.tools.sandbox import Sandbox
from tests.support.advice import commands_in, wait_for_line
from tests.support.paths import REPOSITORY
from tests.support.processes import kill_uploaders
from tests.support.s3_server import BUCKET_NAME, Bucket
from tests.support.slurm_training import LiveRun, running_lighthouse, start_run, submit_run
from tests.support.waiting import eventually
from tests.support.wandb_server import WandbServer
from tests.support.workspace import Terminal, Workspace

pytestmark = [pytest.mark.slurm, pytest.mark.release, pytest.mark.timeout(400)]
PORT = "29647"


@pytest.fixture
def clone(cluster: Workspace, tmp_path: Path) -> Workspace:
    """A clone with its own copy of the package, whose runs append their alerts to the file ``alerts``."""
    root = tmp_path / "clone"
    shutil.copytree(cluster.root, root, symlinks=True, ignore=shutil.ignore_patterns("launcher", "torchft"))
    shutil.copytree(REPOSITORY / "launcher", root / "launcher", symlinks=True)
    (root / "outputs/torchft/.slurm").mkdir(parents=True)
    variables = {"TFT_ON_ALERT": 'echo "$ALERT" >>alerts', "TFT_MIN_STEP_SECONDS": "0.5"}
    return Workspace(root, cluster.env | variables | {"TFT_EXTRA_ARGS": "--training.steps 5000"})


def alerts(clone: Workspace, kind: str) -> list[str]:
    path = clone.root / "alerts"
    sent = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    return [alert["message"] for alert in sent if alert["kind"] == kind]


def rename_every_package(package: Path) -> None:
    """Imitate a release that moves all modules and changes the protocol between replica groups."""
    names = [path.parent.name for path in package.glob("*/__init__.py")]
    for name in names:
        (package / name).rename(package / f"{name}_next")
    for path in package.rglob("*.py"):
        text = re.sub(rf"\blauncher\.({'|'.join(names)})\b", r"\g<0>_next", path.read_text())
        path.write_text(re.sub(r"(?m)^PROTOCOL_VERSION = \d+", r"\g<0> + 1", text))


@pytest.mark.parametrize("submit", [[], ["--nodes-per-replica=2"]], ids=["sbatch", "submit-on-two-nodes"])
def test_rejoins_alerts_uploads_and_after_checkpoint_survive_a_clone_update_and_a_purge(
    clone: Workspace, sandbox: Sandbox, bucket: Bucket, submit: list[str]
) -> None:
    variables = {
        "TFT_STORAGE": f"s3://{BUCKET_NAME}/llama",
        "TFT_AFTER_CHECKPOINT": "echo $STEP >>saves",
        "TFT_EXTRA_ARGS": "--training.steps 5000 --checkpoint.enable --checkpoint.interval 10",
        **bucket.environment,
    }
    with running_lighthouse(clone, PORT, **variables) as shell, start_run(shell, sandbox, submit=submit) as live_run:
        run = live_run.run
        live_run.wait_for_full_quorum()
        rename_every_package(clone.root / "launcher")

        live_run.recover_from(lambda: sandbox.slurm().requeue(f"{run.array_job_id}_1"))
        (copy,) = clone.outputs.code_copies.iterdir()
        for package in ("monitor", "checkpoints"):  # Deleting file by file would race with the repair.
            (copy / "launcher" / package).rename(clone.root / f"purged-{package}")
        live_run.recover_from(lambda: live_run.rank(0).kill(), replica=0)

        step = live_run.state.step
        eventually(lambda: any("replica 0" in text for text in alerts(clone, "replica_lost")), 60, "an alert")
        saves = clone.root / "saves"
        eventually(lambda: int(saves.read_text().split()[-1]) > step, 60, "the after-checkpoint command runs")
        eventually(
            lambda: any(int(path.stem.removeprefix("step-")) > step for path in run.uploads.glob("step-*.json")),
            60,
            "a later checkpoint is uploaded",
        )
        assert [*clone.outputs.code_copies.iterdir()] == [copy]
    kill_uploaders(run)


def test_requeued_group_keeps_the_runs_model_and_the_advice_applies_the_edit(
    clone: Workspace, sandbox: Sandbox
) -> None:
    flags = "--training.steps 5000 --checkpoint.enable --checkpoint.interval 1000"
    with running_lighthouse(clone, PORT, TFT_EXTRA_ARGS=flags) as shell, start_run(shell, sandbox) as live_run:
        run = live_run.run
        live_run.wait_for_full_quorum()
        with (clone.root / "tiny_llama.py").open("a") as model:
            model.write('llama3_args["tiny"].rope_theta = 7\n')

        live_run.recover_from(lambda: sandbox.slurm().requeue(f"{run.array_job_id}_1"))

        (finding,) = json.loads(shell.launcher("status", run.name, "--json"))["findings"]
        assert (finding["kind"], "tiny_llama.py" in finding["message"]) == ("edit_not_applied", True)
        (advice,) = re.findall(r"run `(.*?)`", finding["message"])
        shell.sh("bash", "-ec", advice, timeout=180)
        resumed = clone.outputs.runs()[-1]
        try:
            new_run = LiveRun(shell, sandbox, resumed, 2)
            with new_run.watcher:
                new_run.wait_for_full_quorum()
            assert b"rope_theta = 7" in read_module(resumed, "tiny_llama").source
        finally:
            shell.launcher("cancel", "--now", resumed.name)


def test_first_group_of_a_grown_run_is_rejected_without_disturbing_the_other_and_rejoins_after_the_change_is_undone(
    clone: Workspace, sandbox: Sandbox
) -> None:
    job = submit_run(clone.with_env({"TFT_LIGHTHOUSE_PORT": PORT}), "configs/debug-cpu.toml", "--replicas=1")
    live_run = LiveRun(clone, sandbox, clone.outputs.run_for_array(job), 2)
    try:
        with live_run.watcher:
            eventually(live_run.run.signature.exists, 90, "the first group starts")
            clone.launcher("scale", live_run.run.name, "--replicas=2")
            live_run.wait_for_full_quorum()

            original = live_run.run.signature.read_text()
            live_run.run.signature.write_text(json.dumps(json.loads(original) | {"torch": "2.0.0"}))
            sandbox.slurm().requeue(f"{job}_0")
            eventually(lambda: alerts(clone, "replica_missing"), 120, "the alert")
            (alert,) = alerts(clone, "replica_missing")
            assert "changed since the run started: torch (" in alert
            assert not live_run.run.node_failures.exists()
            assert "NEEDS ATTENTION" in clone.launcher("status", live_run.run.name, code=3)

            live_run.run.signature.write_text(original)
            clone.sh("bash", "-ec", re.findall(r"run `(.*?)`", alert)[-1])
            live_run.wait_for_full_quorum()
    finally:
        clone.launcher("cancel", "--now", live_run.run.name)


def test_edited_script_restarts_from_its_copy_with_its_own_path_and_imports(clone: Workspace, sandbox: Sandbox) -> None:
    script = clone.root / "mine" / "train.py"
    script.parent.mkdir()
    sibling = script.with_name("sibling.py")
    sibling.write_text("WORD = 'original'")
    starts = "open(os.path.join(os.path.dirname(__file__), 'starts'), 'a')"
    header = f"import os, sibling\n{starts}.write('original-' + sibling.WORD + '\\n')\n"
    script.write_text(header + (REPOSITORY / "examples/train_ddp.py").read_text())
    shell = clone.with_env({"TFT_EXTRA_ARGS": "", "TFT_MIN_STEP_SECONDS": "0.1"})
    job = submit_run(shell, "--script=mine/train.py", "--method=ddp", "--replicas=2", "--", "100000")
    live_run = LiveRun(shell, sandbox, clone.outputs.run_for_array(job), 2)
    try:
        with live_run.watcher:
            live_run.wait_for_full_quorum()
            for file in (script, sibling):
                file.write_text(file.read_text().replace("original", "edited"))
            live_run.recover_from(lambda: live_run.rank(1).kill())
            assert [Path(path).name for path in live_run.state.reports.edited_files] == ["sibling.py", "train.py"]
    finally:
        shell.launcher("cancel", "--now", live_run.run.name)
    assert script.with_name("starts").read_text().split() == ["original-original"] * 3


def test_one_launcher_takes_over_and_sends_the_alert_when_the_login_node_dies(
    clone: Workspace, sandbox: Sandbox, wandb_server: WandbServer
) -> None:
    with (
        running_lighthouse(clone, PORT) as shell,
        start_run(shell.with_env(wandb_server.environment), sandbox) as live_run,
    ):
        live_run.wait_for_full_quorum()
        address = LighthouseDir.for_run(live_run.run, live_run.run.manifest()).address()
        assert address is not None
        supervisor = psutil.Process(address.pid)
        for process in (supervisor, *supervisor.children()):
            with contextlib.suppress(psutil.NoSuchProcess):  # A child can exit with its parent.
                process.kill()

        eventually(lambda: alerts(clone, "lighthouse_lost"), 90, "the alert")
        eventually(lambda: wandb_server.alerts, 60, "the alert in W&B")
        (advice,) = eventually(
            lambda: re.findall(r"run `(.*?)` there", "\n".join(alerts(clone, "lighthouse_lost"))), 60, "the advice"
        )
        shell.sh("bash", "-ec", advice)
        live_run.recover_from(lambda: live_run.rank(1).kill())
        assert len([text for text in alerts(clone, "lighthouse_lost") if "now runs with its guardian" in text]) == 1


def test_slurm_times_are_correct_in_the_hour_that_repeats_when_summer_time_ends(
    cluster: Workspace, sandbox: Sandbox
) -> None:
    now = datetime.now(UTC)
    # This zone's summer time ended ten minutes ago, so the next 50 minutes have the same local times as an hour before.
    change = now + timedelta(minutes=50)
    day = change.timetuple().tm_yday - 1
    zone = f"AAA0BBB,{(day + 180) % 365},{day}/{change:%H:%M}"
    job = cluster.sh("sbatch", "--parsable", "--time=10", "--output=/dev/null", "--wrap=sleep 600").strip()
    try:
        eventually(lambda: sandbox.slurm().jobs(int(job))[0].state == "RUNNING", 30, "the job starts")
        code = f"from launcher.slurm.commands import Slurm; print(Slurm().end_time({job!r}))"
        end = float(cluster.with_env({"TZ": zone}).sh(sys.executable, "-c", code))
    finally:
        sandbox.slurm().cancel(int(job))
    assert end - now.timestamp() == pytest.approx(600, abs=60)


def test_torchft_command_is_rejected_after_its_python_file_is_edited(clone: Workspace, tmp_path: Path) -> None:
    script = clone.root / "train.py"
    script.write_text("import os, time\nopen('pids', 'a').write(f'{os.getpid()}\\n')\ntime.sleep(600)\n")
    shell = clone.with_env({"TFT_EXTRA_ARGS": "", "TFT_LIGHTHOUSE_PORT": PORT})
    terminal = Terminal(shell, tmp_path / "terminal", "--replicas=2", "--", sys.executable, "train.py")
    try:
        pids = clone.root / "pids"
        eventually(lambda: pids.exists() and len(pids.read_text().split()) == 2, 90, "both groups start")
        script.write_text(script.read_text() + "print('edited')\n")
        psutil.Process(int(pids.read_text().split()[0])).kill()
        terminal.wait_for_output("train.py. Undo the change")
        assert len(pids.read_text().split()) == 2

        (advice,) = commands_in(wait_for_line("train.py. Undo the change", terminal.run().path, "*.err"))
        shell.sh("bash", "-ec", advice, timeout=330)
        terminal.wait_for_exit(60)
        terminal = Terminal(shell, tmp_path / "second", "--replicas=2", "--", sys.executable, "train.py")
        eventually(lambda: len(pids.read_text().split()) == 4, 90, "both groups start with the edit")
    finally:
        shell.launcher("cancel", "--now", terminal.run().name)
        terminal.wait_for_exit(60)


def test_make_keeps_the_environment_until_the_run_is_cancelled(clone: Workspace) -> None:
    shutil.copy(REPOSITORY / "Makefile", clone.root)
    (clone.root / ".env").unlink(missing_ok=True)
    (clone.root / ".env").symlink_to(sys.prefix)  # `make clean` deletes only this link.
    shell = clone.with_env({"TFT_LIGHTHOUSE_PORT": PORT})
    job = submit_run(shell, "configs/debug-cpu.toml", "--replicas=1", "--sbatch-flags=--hold")

    error = shell.sh("bash", "-c", "! make clean 2>&1")

    assert f"in use by tft-{job}" in error
    assert (clone.root / ".env").exists()
    shell.sh("bash", "-ec", commands_in(error)[0].replace("RUN", f"tft-{job}"))
    shell.sh("make", "clean")
    assert not (clone.root / ".env").exists()
