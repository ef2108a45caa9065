"""Restarts of whole local runs after the user or the file system has changed something.

`tests/train/test_checkpoint_loading.py` has the table of all causes. These tests cover the launcher and the monitor.
"""

from __future__ import annotations

import json
import os
import re
import shutil

import psutil
import pytest

from launcher.common.events.launcher_log import read_recent_events
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.workspace import Terminal

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]

#: Ends its whole task after step 5, as a requeue does, once the test has created the file `restart`.
MODULE = """
import os, pathlib, signal, time
from dataclasses import replace
import psutil
from torchtitan.protocols.train_spec import get_train_spec, register_train_spec
from launcher.train.metrics.callbacks import after_step

LAYERS = 1 if os.path.exists("one layer") else 2
spec = get_train_spec("llama3")
sizes = replace(spec.model_args["debugmodel"], dim=32, n_heads=2, n_layers=LAYERS)
register_train_spec("mine", replace(spec, model_args={"tiny": sizes}))

@after_step
def end_task(step):
    folder = pathlib.Path(step.config.job.dump_folder)
    if step.step == 5 and not (folder / "restart").exists():
        (folder / f"waiting-{os.getpid()}").touch()
        while not (folder / "restart").exists():
            time.sleep(0.1)
        parents = psutil.Process().parents()
        next(each for each in parents if "submit" in each.parent().cmdline()).kill()
        os.kill(os.getpid(), signal.SIGKILL)
    if step.step == 8 and (folder / "crash at the end").exists():
        os.abort()
"""


@pytest.fixture
def start(workspace, tmp_path):
    """Provide a function that trains a run until its groups wait for `finish` with the checkpoints 2 and 4."""
    terminals = []

    def start_run(groups):
        (workspace.root / "mine.py").write_text(MODULE)
        shell = workspace.with_env({"TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1", "TFT_MIN_STEP_SECONDS": "0.5"})
        flags = "--training.steps=8", "--checkpoint.enable", "--checkpoint.interval=2", "--metrics.log_freq=1"
        model = "--experimental.custom_import=mine", "--model.name=mine"
        options = "configs/debug-cpu.toml", f"--replicas={groups}"
        terminals.append(terminal := Terminal(shell, tmp_path / "terminal", *options, "--", *flags, *model))
        run = terminal.run()
        eventually(lambda: run.saved_step() == 4 and len(events(run, "commit")) >= 5 * groups, 150, "step 5")
        eventually(lambda: len(list(run.path.glob("waiting-*"))) == groups, 60, "the callbacks wait")
        return terminal, run

    yield start_run
    for terminal in terminals:
        terminal.process.kill()
    (workspace.root / "one layer").unlink(missing_ok=True)
    (workspace.root / "mine.py").unlink(missing_ok=True)  # It would hide other tests' modules of that name.


def events(run, kind):
    logs = (read_recent_events(run.events(group)) for group in (0, 1))
    return [event for log in logs for event in log if event.kind == kind]


def finish(terminal, run):
    (run.path / "restart").touch()
    return terminal.wait_for_exit(240)


def finding_kinds(workspace, run, code=0):
    return {
        each["kind"] for each in json.loads(workspace.launcher("status", run.name, "--json", code=code))["findings"]
    }


def test_only_group_keeps_its_module_and_survives_a_crash_in_its_last_callback(workspace, start):
    terminal, run = start(1)
    (workspace.root / "mine.py").write_text(MODULE.replace("else 2", "else 1  # The next ablation."))
    (run.path / "crash at the end").touch()
    assert finish(terminal, run) == 0, terminal.text
    assert [event.step for event in events(run, "loaded")] == [4, 8]
    assert finding_kinds(workspace, run) == {"edit_not_applied", "callback_incomplete"}


def test_only_group_stops_after_an_edit_if_a_purge_has_deleted_its_copy(workspace, start):
    """The guardian is lost at the same time, so that it cannot restore the copy."""
    terminal, run = start(1)
    (workspace.root / "mine.py").write_text(f"{MODULE}# A comment.\n")
    children = psutil.Process(terminal.process.pid).children(recursive=True)
    (guardian,) = (child for child in children if {"--act", run.name} <= set(child.cmdline()))
    guardian.suspend()
    shutil.rmtree(run.modules)
    guardian.kill()
    assert finish(terminal, run) != 0
    assert "changed since the run started: module mine" in terminal.text


def test_only_group_keeps_its_module_after_the_guardian_has_restored_the_copy(workspace, start):
    terminal, run = start(1)
    (workspace.root / "mine.py").write_text(MODULE.replace("else 2", "else 1"))
    shutil.rmtree(run.modules)
    eventually(run.module_copy("mine").exists, 30, "the copy is restored")
    assert finish(terminal, run) == 0, terminal.text
    assert finding_kinds(workspace, run) == {"edit_not_applied"}


def test_only_group_stops_at_once_after_an_edit_that_removes_a_layer(workspace, start):
    terminal, run = start(1)
    signature = run.signature.read_text()
    (workspace.root / "one layer").touch()  # The run keeps its module, but not the files that the module reads.
    assert finish(terminal, run) != 0
    assert [event.get("cause") for event in events(run, "exit")][1:] == ["MISMATCH"]
    assert sorted(os.listdir(run.checkpoints)) == ["step-2", "step-4"]
    assert run.signature.read_text() == signature

    (workspace.root / "one layer").unlink()
    (workspace.root / "mine.py").write_text(MODULE.replace("step.step == 5", "False"))
    advice = f"submit --resume {run.name} --cluster local"
    assert f"Undo the change and run `launcher {advice}`" in terminal.text
    workspace.with_env({"TFT_RANKS_PER_NODE": "1"}).launcher(*advice.split(), "--code=current", timeout=200)


def test_groups_without_checkpoints_continue_once_one_is_restored(workspace, start, tmp_path):
    terminal, run = start(2)
    shutil.move(run.checkpoints, tmp_path / "archive")
    (run.path / "restart").touch()
    terminal.wait_for_output("The run has saved, so it does not start over", 150)
    manual = (REPOSITORY / "docs/guides/checkpoints.md").read_text()
    (command,) = re.findall(r"`(cp -r /archive/.*)`", manual)
    command = command.replace("/archive", f"{tmp_path}/archive").replace("step-500", "step-4")
    workspace.sh("bash", "-c", f"cd {run.path} && mkdir -p checkpoint && {command}")
    assert finish(terminal, run) == 0, terminal.text
    assert {event.step for event in events(run, "loaded")} == {4}
    assert min(event.step for event in events(run, "commit") if event.attempt > 1) == 4


def test_advice_for_a_corrupt_first_save_leads_back_to_the_source(workspace, start, tmp_path):
    """A resumed run's only checkpoint is corrupt, both when it restarts and when a user resumes from it."""
    shell = workspace.with_env({"TFT_RANKS_PER_NODE": "1", "TFT_RESTARTS": "2", "TFT_REQUEUES": "0"})

    def submit(*arguments):
        terminal = Terminal(shell, tmp_path / "resumed", *arguments)
        return terminal, terminal.run()

    def follow_advice(run):
        findings = json.loads(workspace.launcher("status", run.name, "--json", code=3))["findings"]
        *_, source = re.findall(r"--resume ([^ `]+)", " ".join(each["message"] for each in findings))
        terminal, successor = submit("--resume", source, "--", "--training.steps=4")
        assert terminal.wait_for_exit(150) == 0, terminal.text
        assert [event.step for event in events(successor, "loaded")] == [2]

    terminal, first = start(1)
    assert finish(terminal, first) == 0
    terminal, second = submit("--resume", f"{first.name}/checkpoint/step-2")
    eventually(lambda: second.saved_step() == 4 and len(events(second, "commit")) >= 3, 150, "step 5")
    shard = second.checkpoints / "step-4/__0_0.distcp"
    content = shard.read_bytes()
    shard.write_bytes(content[: len(content) // 2] + b"?" * 4096 + content[len(content) // 2 + 4096 :])
    assert finish(terminal, second) != 0
    follow_advice(second)

    terminal, third = submit("--resume", second.name)
    assert terminal.wait_for_exit(150) != 0
    assert len(events(third, "exit")) == 1
    headline = workspace.launcher("status", third.name, code=3).splitlines()[0]
    assert "the checkpoint that it starts from is corrupt" in headline
    follow_advice(third)
