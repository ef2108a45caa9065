"""A user's script that calls `wandb.init`, restarted by `launcher run`, with the real client and a stand-in server."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.run.directory import Outputs
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.wandb_server import ENTITY, WandbServer

#: Start of every script. `train` crashes after step 6 of the first attempt, and resumes after step 4.
PRELUDE = """
import os, pathlib, time, wandb

is_restart = "SLURM_RESTART_COUNT" in os.environ

def train(run):
    for step in range(5, 11) if is_restart else range(1, 7):
        run.log({"loss": 1 / step}, step=step)
        print(f"step {step} loss: {1 / step:.4f}")
    if not is_restart:
        raise ConnectionError(104, "a transient failure")
    run.finish()

def wait_for(name):
    pathlib.Path("waiting").touch()
    while not os.path.exists(name):
        time.sleep(0.1)
"""
ALL_STEPS = [*range(1, 11)]
FIRST_STEPS, LAST_STEPS = ALL_STEPS[:6], ALL_STEPS[4:]


class Shell:
    """Runs a script under `launcher run` in a temporary folder."""

    def __init__(self, server: WandbServer, folder: Path) -> None:
        self.server, self.folder = server, folder
        self.env = {**os.environ, **server.environment, "HOME": str(folder), "PYTHONPATH": str(REPOSITORY)}
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, script: str, *command: str) -> None:
        (self.folder / "train.py").write_text(PRELUDE + textwrap.dedent(script))
        with (self.folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "launcher", "run", *(command or (sys.executable, "train.py"))],
                cwd=self.folder, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip

    def wait(self) -> int:
        assert self.process is not None
        return self.process.wait(150)

    def run(self, script: str, *command: str) -> None:
        self.start(script, *command)
        assert self.wait() == 0, self.log

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    @property
    def name(self) -> str:
        return Outputs(self.folder / "outputs").find(None).name

    def curves(self) -> list[list[int]]:
        return sorted(run.values("_step") for run in self.server.runs_of_type(""))

    def groups(self) -> set[str]:
        return {run.group for run in self.server.runs_of_type("")}


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    with WandbServer() as server:
        shell = Shell(server, tmp_path)
        yield shell
        if shell.process is not None and shell.process.poll() is None:
            shell.process.terminate()
            shell.process.wait(60)


@pytest.mark.release
@pytest.mark.timeout(200)
def test_restart_continues_same_wandb_run(shell: Shell) -> None:
    shell.run("""
        assert "WANDB_SERVICE" not in os.environ, "the monitor's W&B session must stay private"
        run = wandb.init(None, "mine", name=f"run-{time.time()}", resume="allow", settings=wandb.Settings(quiet=True))
        assert run.settings.quiet
        wandb.config.update({"resume": is_restart})
        train(run)
    """)
    (run,) = shell.server.runs_of_type("")
    assert (run.values("_step"), run.exit_codes) == (ALL_STEPS, [1, 0])
    assert (run.project, run.group) == ("mine", shell.name)
    (monitor,) = shell.server.runs_of_type("controller")
    assert (monitor.group, monitor.exit_codes) == (shell.name, [0])


@pytest.mark.release
def test_each_rank_continues_separate_wandb_run_in_shared_wandb_group(shell: Shell) -> None:
    both = f"RANK=0 {sys.executable} train.py & RANK=1 {sys.executable} train.py; code=$?; wait; exit $code"
    shell.run("train(wandb.init())", "bash", "-c", both)
    assert (shell.curves(), shell.groups()) == ([ALL_STEPS] * 2, {shell.name})


@pytest.mark.release
def test_restart_of_script_with_several_wandb_runs_starts_new_run_in_same_wandb_group(shell: Shell) -> None:
    shell.run("""
        if not is_restart:
            with wandb.init() as run:
                run.log({"loss": 1}, step=100)
        train(wandb.init())
    """)
    assert (shell.curves(), shell.groups()) == ([FIRST_STEPS, LAST_STEPS, [100]], {shell.name})


@pytest.mark.release
@pytest.mark.parametrize(
    "call",
    [
        "wandb.init(group='mine', id=f'id{is_restart}')",
        "wandb.init(settings={'run_group': 'mine', 'resume': 'never'})",
        "wandb.setup(wandb.Settings(run_group='mine', run_id=f'id{is_restart}')); wandb.init()",
        "os.environ.update(WANDB_RUN_GROUP='mine', WANDB_RUN_ID=f'id{is_restart}'); wandb.init()",
        "wandb.init(group='mine', project=f'project{is_restart}')",
    ],
    ids=["arguments", "settings", "setup", "variables", "another project"],
)
def test_users_wandb_settings_override_launcher_defaults(shell: Shell, call: str) -> None:
    shell.run(f"{call}; train(wandb.run)")
    assert (shell.curves(), shell.groups()) == ([FIRST_STEPS, LAST_STEPS], {"mine"})


@pytest.mark.release
@pytest.mark.timeout(200)
def test_command_restarts_during_wandb_outage_and_suggested_sync_uploads_both_attempts(shell: Shell) -> None:
    shell.start("""
        run = wandb.init(settings={"init_timeout": 3 if is_restart else 60})
        wait_for("outage")
        train(run)
    """)
    eventually((shell.folder / "waiting").exists, 60, "the first attempt is online")
    shell.server.status = 500
    (shell.folder / "outage").touch()
    assert shell.wait() == 0, shell.log

    shell.server.status = 200
    env = {**shell.env, "PATH": f"{Path(sys.executable).parent}:{shell.env['PATH']}"}
    for line in shell.log.splitlines():
        if line.startswith("launcher: W&B"):
            subprocess.run(["bash", "-c", line.split("`")[1]], cwd=shell.folder, env=env, check=True, timeout=60)
    assert shell.curves() == [FIRST_STEPS, LAST_STEPS]


@pytest.mark.release
@pytest.mark.timeout(200)
def test_wandb_stop_button_cancels_user_command_without_restart(shell: Shell) -> None:
    shell.server.stopped.add("stopped")
    shell.start("wandb.init(id='stopped').log({'loss': 1}); wait_for('nothing')")
    shell.wait()
    assert "the run is cancelled" in shell.log
    assert "KeyboardInterrupt" not in shell.log
    assert "attempt 2" not in shell.log


@pytest.mark.release
@pytest.mark.timeout(200)
def test_monitors_wandb_run_is_marked_failed_when_launcher_gives_up_on_command(shell: Shell) -> None:
    shell.start("1 / 0", "bash", "-c", "exit 3")
    assert shell.wait() == 3
    (monitor,) = shell.server.runs_of_type("controller")
    assert monitor.exit_codes == [1]


@pytest.mark.release
@pytest.mark.timeout(200)
def test_wandb_dashboard_shows_loss_printed_by_command_in_job_script(shell: Shell) -> None:
    shell.run("""
        import torch
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
        for step in range(1, 21):
            optimizer.step()
            print(f"step {step} loss: {1 / step:.4f}")
            time.sleep(0.1)
    """)
    command = [sys.executable, "-m", "launcher", "dashboard", shell.name, f"--entity={ENTITY}"]
    subprocess.run(command, cwd=shell.folder, env=shell.env, check=True, timeout=90)
    assert shell.server.panels()["Loss of the run"]
