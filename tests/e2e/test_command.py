"""Run unmodified user commands in an environment in which the launcher is not installed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from launcher.train.runtime import injected_faults
from tests.support.paths import REPOSITORY
from tests.support.processes import rank_of
from tests.support.user_command import TRAINERS, committed_steps, schedule_signal
from tests.support.user_environment import create_torch_env
from tests.support.waiting import eventually
from tests.support.wandb_server import ENTITY, WandbServer
from tests.support.workspace import Terminal, Workspace

#: Variables that change with every torchrun invocation, or that load the hooks into each process.
VARIABLES_THAT_MAY_DIFFER = {
    *("MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RUN_ID"),
    *("PYTHONPATH", "PYTHONUNBUFFERED", "TFT_HOOKS", "TFT_ENV", "TFT_PROGRAM", "TFT_STARTED_BY", "TFT_SAVE_NOW"),
}


@pytest.fixture
def submit_torchrun(workspace: Workspace, tmp_path: Path) -> Iterator[Callable[..., Terminal]]:
    """Provide a function that submits a torchrun command with two ranks."""
    torchrun = create_torch_env(tmp_path / "env")
    terminals: list[Terminal] = []

    def submit(*arguments: str, options: tuple[str, ...] = ()) -> Terminal:
        command = ("--", str(torchrun), "--nproc_per_node=2", *arguments)
        terminals.append(Terminal(workspace, tmp_path / "terminal", "--device=cpu", *options, *command))
        return terminals[-1]

    yield submit
    for terminal in terminals:
        terminal.process.kill()


@pytest.mark.release
@pytest.mark.timeout(400)
def test_unmodified_user_script_recovers_from_killed_stopped_and_hung_ranks(
    workspace: Workspace, tmp_path: Path, wandb_server: WandbServer
) -> None:
    """The trainer is started by a shell script that overwrites PYTHONPATH."""
    programs = create_torch_env(tmp_path / "env").parent
    shell = workspace.with_env({"PATH": f"{programs}:{workspace.env['PATH']}", **wandb_server.environment})
    command = [str(TRAINERS / "run.sh"), f"--out_dir={tmp_path}", "--eval_interval=20", "--max_iters=120"]
    schedule_signal(tmp_path, 25, 0, signal.SIGKILL)
    schedule_signal(tmp_path, 45, 1, signal.SIGSTOP)
    schedule_signal(tmp_path, 65, 1, injected_faults.HANG)
    options = ("--device=cpu", "--resume-args=--init_from=resume", "--hang-after=5")
    terminal = Terminal(shell, tmp_path / "terminal", *options, "--", *command, "--pause=0.03")
    run = terminal.run()

    assert terminal.wait_for_exit(200) == 0, terminal.text
    assert "rank 1 on" in terminal.text
    assert "did not enter all_reduce" in terminal.text
    assert "it is in hits.py:" in terminal.text
    assert "  loss " in terminal.text
    assert [numbers[0] for numbers in committed_steps(run).values()] == [0, 20, 40, 60]
    assert committed_steps(run)[4][-1] == 119

    shell.launcher("dashboard", run.name, f"--entity={ENTITY}")
    (monitor,) = wandb_server.runs_of_type("controller")
    eventually(lambda: monitor.exit_codes == [0], 60, "the monitor finishes its W&B run")
    assert wandb_server.panels()["Loss of the run"]
    assert [title for title, has_data in wandb_server.panels().items() if not has_data] == []


@pytest.mark.release
@pytest.mark.timeout(400)
def test_shared_memory_left_by_killed_spawned_ranks_does_not_block_next_attempt(
    workspace: Workspace, tmp_path: Path
) -> None:
    """The script spawns its ranks without torchrun."""
    schedule_signal(tmp_path, 25, 1, signal.SIGKILL)
    command = ("--device=cpu", "--", "python", str(TRAINERS / "with_spawn.py"), str(tmp_path), "80")
    terminal = Terminal(workspace, tmp_path / "terminal", *command)
    assert terminal.wait_for_exit(200) == 0, terminal.text
    steps_by_attempt = committed_steps(terminal.run())
    assert "rank 1 (pid " in terminal.text
    assert ") was killed by SIGKILL" in terminal.text
    assert [*steps_by_attempt] == [1, 2]
    assert (steps_by_attempt[2][0], steps_by_attempt[2][-1]) == (20, 79)
    assert not Path("/dev/shm", f"of-{tmp_path.name}").exists()


@pytest.mark.release
def test_script_has_same_process_environment_as_under_plain_torchrun(workspace: Workspace, tmp_path: Path) -> None:
    (tmp_path / "usual").mkdir()
    (tmp_path / "here").mkdir()
    torchrun = ["torchrun", "--nproc-per-node", "2", str(TRAINERS / "sees.py")]
    shell = workspace.with_env({"PYTHONPATH": str(tmp_path), "MY_SETTING": "a b", "SLURM_ARRAY_TASK_ID": "3"})
    shell.sh(*torchrun, str(tmp_path / "usual"))
    terminal = Terminal(shell, tmp_path / "terminal", "--device=cpu", "--", *torchrun, str(tmp_path / "here"))
    assert terminal.wait_for_exit(200) == 0, terminal.text

    for rank in range(2):
        plain, launched = (json.loads((tmp_path / name / f"{rank}.json").read_text()) for name in ("usual", "here"))
        variables, plain_variables = launched.pop("variables"), plain.pop("variables")
        changed = {
            name
            for name in variables.keys() | plain_variables.keys()
            if variables.get(name) != plain_variables.get(name)
        }
        assert changed <= VARIABLES_THAT_MAY_DIFFER
        assert variables["PYTHONPATH"].endswith(f":{tmp_path}")
        added_modules = {*launched.pop("modules")} - {*plain.pop("modules")}
        assert added_modules <= {"__future__", "atexit", "sitecustomize", "tft_signal_hook"}
        assert launched.pop("arguments")[0] == plain.pop("arguments")[0]
        assert launched == plain


@pytest.mark.release
@pytest.mark.timeout(300)
def test_command_without_torch_recovers_from_kill_rank_drill(workspace: Workspace, tmp_path: Path) -> None:
    """As with JAX, only the log shows that the command is training."""
    program = "import time\nfor step in range(10**6): print('loss:', 1 / (step + 1), flush=True); time.sleep(0.1)"
    command = ("--device=cpu", "--", "sh", "-c", f'{sys.executable} -c "{program}"; exit $?')
    terminal = Terminal(workspace, tmp_path / "terminal", *command)
    run = terminal.run()
    try:
        terminal.wait_for_output("loss ")
        assert "verdict: PASSED" in workspace.launcher("drill", "kill-rank", run.name, "--yes", timeout=150)
    finally:
        workspace.launcher("cancel", run.name)
        terminal.wait_for_exit(60)


#: Saves every 1000 steps and on request, with the lines from docs/guides/own-command.md.
SAVE_ON_REQUEST_SCRIPT = """
import os, sys, time, torch, torch.distributed as dist
def save_now():
    return os.path.exists(os.environ.get("TFT_SAVE_NOW", ""))

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(1, 5000):
    model(torch.randn(8, 8)).square().mean().backward()
    optimizer.step()
    time.sleep(0.05)
    if step % 1000 == 0 or save_now():
        torch.save({"model": model.state_dict(), "step": step}, f"{sys.argv[1]}/{dist.get_rank()}.pt")
"""


@pytest.mark.release
@pytest.mark.timeout(400)
def test_cancel_makes_all_ranks_of_user_command_save_after_same_step(
    submit_torchrun: Callable[..., Terminal], tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    script.write_text(SAVE_ON_REQUEST_SCRIPT)
    terminal = submit_torchrun(str(script), str(tmp_path))
    run = terminal.run()
    eventually(lambda: len(committed_steps(run).get(1, ())) > 5, 90, "the command trains")
    subprocess.run([sys.executable, "-m", "launcher", "cancel", str(run.path)], cwd=REPOSITORY, check=True)

    terminal.wait_for_exit(60)
    code = f"import torch; print(*(torch.load(f'{tmp_path}/{{rank}}.pt')['step'] for rank in range(2)))"
    saved = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert {*map(int, saved)} == {committed_steps(run)[1][-1] + 1}, "the checkpoint must include the last step"


@pytest.mark.release
@pytest.mark.timeout(300)
def test_user_torchft_command_recovers_killed_group_without_restarting_the_other(
    workspace: Workspace, tmp_path: Path
) -> None:
    """The command uses the tests' own environment, which has torchft."""
    torchrun = Path(sys.executable).with_name("torchrun")
    command = ("--", str(torchrun), "--nproc-per-node=1", "examples/same_weights.py", "--steps=60")
    terminal = Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--replicas=2", *command)
    run = terminal.run()
    terminal.wait_for_output("2 of 2 replica groups")
    eventually(lambda: len(committed_steps(run).get(1, ())) > 15, 90, "the command trains")
    os.kill(rank_of(run, 1).pid, signal.SIGKILL)

    assert terminal.wait_for_exit(200) == 0, terminal.text
    assert "replica 1 RECOVERED" in terminal.text
    assert list(committed_steps(run)) == [1], "group 0 must not restart"
