"""Run unmodified third-party trainers in a separate environment."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.network import host_network
from tests.support.paths import REPOSITORY
from tests.support.processes import rank_of
from tests.support.user_command import committed_steps, schedule_signal
from tests.support.user_environment import create_torch_env
from tests.support.waiting import eventually
from tests.support.weight_hashes import assert_same_weights, shared_steps, weight_hashes
from tests.support.workspace import Terminal, Workspace

TRAINERS = REPOSITORY / "tests" / "trainers"
TITAN = TRAINERS / "titan_with_hashes.py"


@pytest.fixture(scope="module")
def torchrun(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The torchrun of an environment with the latest transformers, accelerate and lightning."""
    program = create_torch_env(tmp_path_factory.mktemp("trainers") / "env")
    pip = [sys.executable, "-m", "pip", f"--python={program.with_name('python')}", "install", "--quiet"]
    with host_network():
        subprocess.run([*pip, "transformers", "accelerate", "lightning"], check=True, timeout=900)
    return program


def titan_command(output: Path, ranks: int, *flags: str) -> list[str]:
    """Return the published command for torchtitan's own trainer, with a wrapper that lets it run on CPUs."""
    command = f"""torchrun --nproc-per-node={ranks} {TITAN} --job.config_file=configs/debug-cpu.toml
        --job.dump_folder={output} --training.global_batch_size=-1
        --fault_tolerance.enable --fault_tolerance.process_group=gloo
        --fault_tolerance.replica_id={{replica}} --fault_tolerance.group_size={{replicas}}"""
    return [*command.split(), *flags]


@pytest.fixture
def titan_shell(workspace: Workspace) -> Workspace:
    return workspace.with_env({"PYTHONPATH": f"{workspace.root}:{REPOSITORY}"})


@pytest.mark.release
@pytest.mark.timeout(400)
def test_torchtitan_train_command_heals_killed_group_with_same_weights(titan_shell: Workspace, tmp_path: Path) -> None:
    """The learning rate is constant, because torchtitan 0.2.2 uses a wrong one in the step in which a group heals."""
    command = titan_command(tmp_path, 2, "--training.steps=100000", "--lr_scheduler.warmup_steps=0")
    terminal = Terminal(titan_shell, tmp_path / "terminal", "--replicas=2", "--device=cpu", "--", *command)
    try:
        run = terminal.run()
        eventually(lambda: len(shared_steps(tmp_path)) > 2, 180, "both groups train")
        assert_same_weights(tmp_path, shared_steps(tmp_path))
        os.kill(rank_of(run, 1).pid, signal.SIGKILL)
        killed_at = max(weight_hashes(tmp_path, 1)) + 1
        terminal.wait_for_output("replica 1 RECOVERED", 180)
        eventually(lambda: len(shared_steps(tmp_path, killed_at)) > 2, 60, "both groups train again")
        assert_same_weights(tmp_path, shared_steps(tmp_path, killed_at))
        assert list(committed_steps(run)) == [1], "group 0 must not restart"
    finally:
        terminal.process.send_signal(signal.SIGINT)
        terminal.wait_for_exit(120)


@pytest.mark.release
@pytest.mark.timeout(300)
def test_monitor_reports_torchtitan_step_numbers_after_resume_from_checkpoint(
    titan_shell: Workspace, tmp_path: Path
) -> None:
    command = titan_command(tmp_path, 1, "--training.steps=12", "--checkpoint.enable", "--checkpoint.interval=4")
    shell = titan_shell.with_env({"CRASH_AT": "7"})
    terminal = Terminal(shell, tmp_path / "terminal", "--replicas=1", "--device=cpu", "--", *command)
    assert terminal.wait_for_exit(240) == 0, terminal.text
    assert "RECOVERED: commits again at step 5" in terminal.text
    assert "finished at step 12" in terminal.text


@pytest.mark.release
@pytest.mark.timeout(300)
def test_torchtitan_without_fsdp_in_shell_script_fails_because_groups_would_train_separately(
    titan_shell: Workspace, tmp_path: Path
) -> None:
    command = " ".join(titan_command(tmp_path, 1, "--training.steps=50"))
    (tmp_path / "train.sh").write_text(command.format(replica="$REPLICA_GROUP_ID", replicas=2))
    arguments = ("--replicas=2", "--device=cpu", "--", "bash", str(tmp_path / "train.sh"))
    terminal = Terminal(titan_shell, tmp_path / "terminal", *arguments)
    assert terminal.wait_for_exit(240) != 0, terminal.text
    assert "each group would train a separate model" in terminal.text


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("script", ["with_transformers.py", "with_lightning.py"])
@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP])
def test_transformers_and_lightning_scripts_resume_after_rank_is_killed_or_stopped(
    workspace: Workspace, tmp_path: Path, torchrun: Path, script: str, signal_number: int
) -> None:
    """Both scripts save every 50 steps."""
    command = [str(torchrun), "--nproc-per-node=2", str(TRAINERS / script), str(tmp_path / "out")]
    terminal = Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--resume-args=--resume", "--", *command)
    run = terminal.run()
    eventually(lambda: len(committed_steps(run).get(1, ())) > 70, 90, "the command trains")
    os.kill(rank_of(run, 0).pid, signal_number)

    assert terminal.wait_for_exit(200) == 0, terminal.text
    first, second = committed_steps(run).values()
    assert first[0] == 0
    assert second[0] % 50 == 0
    assert 50 <= second[0] <= first[-1] + 1
    assert second[-1] == 399


@pytest.mark.release
@pytest.mark.timeout(400)
def test_accelerate_launch_resumes_after_rank_is_killed(workspace: Workspace, tmp_path: Path) -> None:
    schedule_signal(tmp_path, 25, 1, signal.SIGKILL)
    launch = ("accelerate", "launch", "--multi_gpu", "--num_processes=2", "--mixed_precision=bf16")
    command = ("--device=cpu", "--", *launch, str(TRAINERS / "with_accelerate.py"), str(tmp_path), "80")
    terminal = Terminal(workspace, tmp_path / "terminal", *command)
    assert terminal.wait_for_exit(200) == 0, terminal.text
    first, second = committed_steps(terminal.run()).values()
    assert (first[0], second[0], second[-1]) == (0, 20, 79)
