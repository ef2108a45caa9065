"""Commands of a person who knows nothing of this kit, in an environment that has nothing of it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from launcher.train import injected_faults
from tests.support.paths import REPOSITORY
from tests.support.processes import rank_of
from tests.support.user_command import TRAINERS, committed_steps, schedule_signal
from tests.support.user_environment import create_torch_env
from tests.support.waiting import eventually
from tests.support.wandb_server import ENTITY, WandbServer
from tests.support.workspace import Terminal, Workspace

#: Variables that differ between two starts of torchrun, or by which the hooks come into each process.
DIFFER = {
    *("MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RUN_ID"),
    *("PYTHONPATH", "PYTHONUNBUFFERED", "TFT_HOOKS", "TFT_ENV", "TFT_PROGRAM", "TFT_STARTED_BY", "TFT_SAVE_NOW"),
}


@pytest.fixture
def submitted(workspace: Workspace, tmp_path: Path) -> Iterator[Callable[..., Terminal]]:
    """Submits a command with torchrun, of two ranks."""
    torchrun = create_torch_env(tmp_path / "env")
    terminals: list[Terminal] = []

    def submit(*words: str, options: tuple[str, ...] = ()) -> Terminal:
        command = ("--", str(torchrun), "--nproc_per_node=2", *words)
        terminals.append(Terminal(workspace, tmp_path / "terminal", "--device=cpu", *options, *command))
        return terminals[-1]

    yield submit
    for terminal in terminals:
        terminal.process.kill()


@pytest.mark.timeout(400)
def test_an_unchanged_trainer_comes_back_from_killed_stopped_and_hung_ranks(
    workspace: Workspace, tmp_path: Path, wandb_server: WandbServer
) -> None:
    """It is started by a shell script that writes over PYTHONPATH."""
    programs = create_torch_env(tmp_path / "env").parent
    shell = workspace.with_env({"PATH": f"{programs}:{workspace.env['PATH']}", **wandb_server.environment})
    command = [str(TRAINERS / "run.sh"), f"--out_dir={tmp_path}", "--eval_interval=20", "--max_iters=120"]
    schedule_signal(tmp_path, 25, 0, signal.SIGKILL)
    schedule_signal(tmp_path, 45, 1, signal.SIGSTOP)
    schedule_signal(tmp_path, 65, 1, injected_faults.HANG)
    options = ("--device=cpu", "--resume-args=--init_from=resume", "--hang-after=5")
    terminal = Terminal(shell, tmp_path / "terminal", *options, "--", *command, "--pause=0.03")
    run = terminal.run()

    assert terminal.process.wait(200) == 0, terminal.text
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
def test_nothing_that_killed_ranks_have_left_stops_a_later_start(workspace: Workspace, tmp_path: Path) -> None:
    """The ranks have started without torchrun."""
    schedule_signal(tmp_path, 25, 1, signal.SIGKILL)
    command = ("--device=cpu", "--", "python", str(TRAINERS / "with_spawn.py"), str(tmp_path), "80")
    terminal = Terminal(workspace, tmp_path / "terminal", *command)
    assert terminal.process.wait(200) == 0, terminal.text
    trained = committed_steps(terminal.run())
    assert "rank 1 (pid " in terminal.text
    assert ") was killed by SIGKILL" in terminal.text
    assert [*trained] == [1, 2]
    assert (trained[2][0], trained[2][-1]) == (20, 79)
    assert not Path("/dev/shm", f"of-{tmp_path.name}").exists()


def test_a_script_sees_what_it_sees_under_torchrun(workspace: Workspace, tmp_path: Path) -> None:
    (tmp_path / "usual").mkdir()
    (tmp_path / "here").mkdir()
    torchrun = ["torchrun", "--nproc-per-node", "2", str(TRAINERS / "sees.py")]
    own = workspace.with_env({"PYTHONPATH": str(tmp_path), "MY_SETTING": "a b", "SLURM_ARRAY_TASK_ID": "3"})
    own.sh(*torchrun, str(tmp_path / "usual"))
    terminal = Terminal(own, tmp_path / "terminal", "--device=cpu", "--", *torchrun, str(tmp_path / "here"))
    assert terminal.process.wait(200) == 0, terminal.text

    for rank in range(2):
        usual, here = (json.loads((tmp_path / name / f"{rank}.json").read_text()) for name in ("usual", "here"))
        variables, usual_variables = here.pop("variables"), usual.pop("variables")
        changed = {
            name
            for name in variables.keys() | usual_variables.keys()
            if variables.get(name) != usual_variables.get(name)
        }
        assert changed <= DIFFER
        assert variables["PYTHONPATH"].endswith(f":{tmp_path}")
        added_modules = {*here.pop("modules")} - {*usual.pop("modules")}
        assert added_modules <= {"__future__", "atexit", "sitecustomize", "tft_signal_hook"}
        assert here.pop("arguments")[0] == usual.pop("arguments")[0]
        assert here == usual


@pytest.mark.timeout(300)
def test_a_training_without_torch_comes_back_from_a_drill(workspace: Workspace, tmp_path: Path) -> None:
    """As one with JAX. Only its log tells that it trains."""
    trains = "import time\nfor step in range(10**6): print('loss:', 1 / (step + 1), flush=True); time.sleep(0.1)"
    command = ("--device=cpu", "--", "sh", "-c", f'{sys.executable} -c "{trains}"; exit $?')
    terminal = Terminal(workspace, tmp_path / "terminal", *command)
    run = terminal.run()
    try:
        terminal.wait_for_output("loss ")
        assert "verdict: PASSED" in workspace.launcher("drill", "kill-rank", run.name, "--yes", timeout=150)
    finally:
        workspace.launcher("cancel", run.name)
        terminal.process.wait(60)


#: Saves each 1000 steps, and when it is asked: docs/guides/own-command.md has these lines.
ASKS = """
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
def test_all_ranks_save_after_the_same_step_before_they_leave(
    submitted: Callable[..., Terminal], tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    script.write_text(ASKS)
    terminal = submitted(str(script), str(tmp_path))
    run = terminal.run()
    eventually(lambda: len(committed_steps(run).get(1, ())) > 5, 90, "it trains")
    subprocess.run([sys.executable, "-m", "launcher", "cancel", str(run.path)], cwd=REPOSITORY, check=True)

    terminal.process.wait(60)
    code = f"import torch; print(*(torch.load(f'{tmp_path}/{{rank}}.pt')['step'] for rank in range(2)))"
    saved = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert {*map(int, saved)} == {committed_steps(run)[1][-1] + 1}, "no step is repeated"


@pytest.mark.release
@pytest.mark.timeout(300)
def test_groups_with_a_manager_train_on_when_one_is_lost(workspace: Workspace, tmp_path: Path) -> None:
    """In an environment that has torchft, as that of the tests."""
    torchrun = Path(sys.executable).with_name("torchrun")
    command = ("--", str(torchrun), "--nproc-per-node=1", "examples/same_weights.py", "--steps=60")
    terminal = Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--replicas=2", *command)
    run = terminal.run()
    terminal.wait_for_output("2 of 2 replica groups")
    eventually(lambda: len(committed_steps(run).get(1, ())) > 15, 90, "it trains")
    os.kill(rank_of(run, 1).pid, signal.SIGKILL)

    assert terminal.process.wait(200) == 0, terminal.text
    assert "replica 1 RECOVERED" in terminal.text
    assert list(committed_steps(run)) == [1], "the first group has trained all the time"
