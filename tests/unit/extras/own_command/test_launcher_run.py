"""Tests of `launcher run`, under which a command in a job script behaves as it would without the kit."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from launcher.extras.own_command.processes.command_process import CommandProcess
from launcher.node.launch_spec import LaunchSpec
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.hooked_scripts import FAKE_TORCH, MODEL, MOMENTS, saving
from tests.support.paths import REPOSITORY

SAVES_ON_SIGNAL = "import os, signal, sys; signal.signal(10, lambda *_: sys.exit(99)); os.kill(os.getpid(), 10)"


@pytest.mark.parametrize(("name", "jobs"), [("tft-12_3", ["15|12|3", "14|12|2"]), ("tft-12-2", ["12|12|N/A"])])
def test_slurm_tasks_lists_only_own_job_of_launcher_run_and_numbers_it_task_0(
    fake_run: FakeRun, tmp_path: Path, name: str, jobs: list[str]
) -> None:
    fake_run.on("squeue", out="".join(f"{job}|RUNNING|n1|N/A|(null)|main|None\n" for job in jobs))
    run = RunDir(tmp_path / name)
    (job,) = Slurm(fake_run).tasks(run)
    assert (job.task, job.name) == (0, run.slurm_job_id)


def exited_command(directory: Path, monkeypatch: pytest.MonkeyPatch, command: str) -> CommandProcess:
    process = CommandProcess.__new__(CommandProcess)
    process._spec = LaunchSpec(
        entry="", flags=command.split(), env={}, folder=str(directory), ranks=1, master="", nodes=["n"]
    )
    monkeypatch.setattr(process, "_process", SimpleNamespace(pid=7), raising=False)
    process._sockets_dir = directory
    process._initial_oom_kills = 0
    return process


@pytest.mark.parametrize(("command", "may_have_finished"), [("bash job.sh", True), ("python job.sh", False)])
def test_failure_is_marked_as_possibly_after_end_of_training_only_if_command_is_a_shell_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, may_have_finished: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text("python train.py\ngrep accuracy results.txt\n")
    (failure,) = exited_command(tmp_path, monkeypatch, command)._diagnose_failures(2)
    assert failure.is_sudden is may_have_finished


def test_rank_error_file_reveals_crash_although_shell_script_exits_zero(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The script's last command may be an `echo`, which hides the failure."""
    process = exited_command(tmp_path, monkeypatch, "bash job.sh")
    assert not process._find_masked_failures()
    (tmp_path / "0.rank").write_text(json.dumps({"pid": 5, "own_pid": 5}))
    (tmp_path / "0.error").write_text(json.dumps({"message": "no data", "pid": 5, "child": 0}))
    (failure,) = process._find_masked_failures()
    assert "no data" in failure.reason


def test_launcher_run_warns_and_runs_command_directly_if_outputs_are_unwritable(tmp_path: Path) -> None:
    (tmp_path / "outputs").touch()
    command = [sys.executable, "-m", "launcher", "run", "bash", "-c", "cat; exit 3"]
    env = {**os.environ, "TFT_OUTPUTS": str(tmp_path / "outputs")}
    result = subprocess.run(command, input="its input", env=env, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (3, "its input")
    assert "the command runs without the kit: " in result.stderr
    assert len(result.stderr.splitlines()) == 1


def test_launcher_run_preserves_terminal_and_output_order(tmp_path: Path) -> None:
    """A progress bar must look the same as without the kit."""
    script = "[ -t 1 ] && echo terminal; echo 1; echo 2 >&2; echo 3; echo 4 >&2"
    command = [sys.executable, "-m", "launcher", "run", "bash", "-c", script]
    env = {**os.environ, "TFT_OUTPUTS": str(tmp_path)}
    pty_master, pty_slave = os.openpty()
    with (tmp_path / "log").open("w") as log:
        for out in pty_slave, log:
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env, check=True)
    assert b"terminal\r\n1\r\n2\r\n3\r\n4" in os.read(pty_master, 10000)
    assert "\n1\n2\n3\n4\n" in (tmp_path / "log").read_text()


def launcher_run(directory: Path, *command: str, program: str = "", **variables: str) -> CompletedProcess[str]:
    env = {**os.environ, "TFT_OUTPUTS": str(directory / "outputs"), "TFT_RESTARTS": "0", **variables}
    launcher = [program] if program else [sys.executable, "-m", "launcher"]
    argv = [*launcher, "run", *command]
    return subprocess.run(
        argv, cwd=directory, env=env, input="", capture_output=True, text=True, timeout=100, check=False
    )


@pytest.mark.parametrize(
    "second_file",
    ["torch.save(Half(step), 'optim.pt')", f"dies(step); torch.save({MOMENTS}, 'optim.pt')"],
    ids=["killed inside a file", "killed between the files"],
)
def test_run_that_gives_up_after_an_interrupted_save_alerts_and_names_the_file(
    tmp_path: Path, second_file: str
) -> None:
    resume = "import os, torch\nif os.path.exists('model.pt'): torch.load('model.pt'); torch.load('optim.pt')\n"
    (tmp_path / "torch.py").write_text(FAKE_TORCH)
    (tmp_path / "train.py").write_text(resume + saving(f"torch.save({MODEL}, 'model.pt')", second_file))

    result = launcher_run(tmp_path, sys.executable, "train.py", TFT_RESTARTS="3", TFT_ON_ALERT='echo "$ALERT" >>alerts')
    assert result.returncode == 1, result.stderr
    last_lines = "".join(result.stderr.splitlines()[-2:])
    assert "optim.pt" in last_lines
    assert "from step 0" in last_lines
    assert "final step" not in last_lines

    lines = (tmp_path / "alerts").read_text().splitlines()
    alerts = {alert["kind"]: alert["message"] for alert in map(json.loads, lines)}
    assert "optim.pt" in alerts["checkpoint_incomplete"]
    assert "ended_early" in alerts
    assert "replica_recovered" not in alerts

    argv = [sys.executable, "-m", "launcher", "status"]
    env = {**os.environ, "TFT_OUTPUTS": str(tmp_path / "outputs")}
    status = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=60, check=False).stdout
    assert "checkpoint_incomplete" in status
    assert "checkpoint: the latest save was interrupted" in status
    assert "recovered" not in status
    assert "rolled back" not in status


def test_launcher_run_works_without_nvml_passes_pythonhome_to_command_and_warns_inside_srun(tmp_path: Path) -> None:
    shutil.copy(REPOSITORY / "launcher/bin/launcher", tmp_path / "launcher-script")
    entry_point = tmp_path / "launcher-script-python"
    entry_point.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m launcher "$@"\n')
    entry_point.chmod(0o755)
    (tmp_path / "link").symlink_to(tmp_path / "launcher-script")
    variables = {"PYTHONHOME": str(tmp_path), "CUDA_VISIBLE_DEVICES": "0", "SLURM_STEP_NUM_TASKS": "2"}
    result = launcher_run(tmp_path, "A=1", "eval", "echo $A $PYTHONHOME", program=str(tmp_path / "link"), **variables)
    assert (result.returncode, result.stdout) == (0, f"1 {tmp_path}\n"), result.stderr
    assert "put `launcher run` before `srun`" in result.stderr


@pytest.mark.parametrize(
    ("script", "code", "is_reported"),
    [
        ("{python} crash.py\necho done", 1, True),
        ("{python} missing.py\necho done", 1, True),
        ("{python} crash.py || echo fallback", 0, True),
        ("{python} -c 'import a_missing_package'\necho done", 0, False),
    ],
    ids=["ignored", "missing", "expected", "probe"],
)
def test_launcher_run_fails_if_shell_script_ignores_python_crash_unless_handled_or_in_inline_code(
    tmp_path: Path, script: str, code: int, is_reported: bool
) -> None:
    (tmp_path / "crash.py").write_text("import a_missing_package\n")
    result = launcher_run(tmp_path, "bash", "-c", script.format(python=sys.executable))
    assert result.returncode == code, result.stderr
    assert ("Python crashed" in result.stderr) is is_reported
    assert bool([*tmp_path.glob("outputs/torchft/*/finished.json")]) is (code == 0)


@pytest.mark.parametrize(
    ("command", "code", "attempts"),
    [
        (["timeout", "0.1", "sleep", "60"], 124, 1),
        ([sys.executable, "-c", SAVES_ON_SIGNAL], 99, 1),
        (["sh", "-c", "exit 124"], 124, 2),
    ],
    ids=["timeout", "signal", "failure"],
)
def test_launcher_run_restarts_failed_command_unless_timeout_program_or_sigusr1_stopped_it(
    tmp_path: Path, command: list[str], code: int, attempts: int
) -> None:
    result = launcher_run(tmp_path, *command, TFT_RESTARTS="1")
    assert (result.returncode, result.stderr.count("launching")) == (code, attempts), result.stderr
    assert not [*tmp_path.glob("outputs/torchft/*/finished.json")]
