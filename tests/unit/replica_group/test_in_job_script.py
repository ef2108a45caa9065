"""`launcher run`: a command in a job script, as it would run without these two words."""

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

from launcher.node.launch_spec import LaunchSpec
from launcher.own_command.command_process import CommandProcess
from launcher.run import RunDir
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.paths import REPOSITORY

SAVES_ON_SIGNAL = "import os, signal, sys; signal.signal(10, lambda *_: sys.exit(99)); os.kill(os.getpid(), 10)"


@pytest.mark.parametrize(("name", "jobs"), [("tft-12_3", ["15|12|3", "14|12|2"]), ("tft-12-2", ["12|12|N/A"])])
def test_its_job_is_the_only_task(fake_run: FakeRun, tmp_path: Path, name: str, jobs: list[str]) -> None:
    fake_run.on("squeue", out="".join(f"{job}|RUNNING|n1|N/A|(null)|main|None\n" for job in jobs))
    run = RunDir(tmp_path / name)
    (job,) = Slurm(fake_run).tasks(run)
    assert (job.task, job.name) == (0, run.slurm_job_id)


def ended_command(place: Path, monkeypatch: pytest.MonkeyPatch, words: str) -> CommandProcess:
    ended = CommandProcess.__new__(CommandProcess)
    ended._spec = LaunchSpec(entry="", flags=words.split(), env={}, folder=str(place), ranks=1, master="", nodes=["n"])
    monkeypatch.setattr(ended, "_process", SimpleNamespace(pid=7), raising=False)
    ended._sockets_dir = place
    ended._initial_oom_kills = 0
    return ended


@pytest.mark.parametrize(("command", "may_have_finished"), [("bash job.sh", True), ("python job.sh", False)])
def test_a_training_that_has_ended_is_not_repeated_for_the_next_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, may_have_finished: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text("python train.py\ngrep accuracy results.txt\n")
    (failure,) = ended_command(tmp_path, monkeypatch, command)._diagnose_failures(2)
    assert failure.is_sudden is may_have_finished


def test_a_crash_before_the_first_step_is_a_failure_though_the_script_ends_well(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its last command may be an `echo`."""
    ended = ended_command(tmp_path, monkeypatch, "bash job.sh")
    assert not ended._find_masked_failures()
    (tmp_path / "0.rank").write_text(json.dumps({"pid": 5, "own_pid": 5}))
    (tmp_path / "0.error").write_text(json.dumps({"message": "no data", "pid": 5, "child": 0}))
    (failure,) = ended._find_masked_failures()
    assert "no data" in failure.reason


def test_a_command_runs_without_the_launcher_if_that_cannot_write(tmp_path: Path) -> None:
    """One line says so."""
    (tmp_path / "outputs").touch()
    command = [sys.executable, "-m", "launcher", "run", "bash", "-c", "cat; exit 3"]
    env = {**os.environ, "TFT_OUTPUTS": str(tmp_path / "outputs")}
    done = subprocess.run(command, input="its input", env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (3, "its input")
    assert "the command runs without the launcher: " in done.stderr
    assert len(done.stderr.splitlines()) == 1


def test_a_command_has_the_terminal_and_the_order_of_its_lines(tmp_path: Path) -> None:
    """A progress bar looks as without the launcher."""
    say = "[ -t 1 ] && echo terminal; echo 1; echo 2 >&2; echo 3; echo 4 >&2"
    command = [sys.executable, "-m", "launcher", "run", "bash", "-c", say]
    env = {**os.environ, "TFT_OUTPUTS": str(tmp_path)}
    screen, end = os.openpty()
    with (tmp_path / "log").open("w") as log:
        for out in end, log:
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env, check=True)
    assert b"terminal\r\n1\r\n2\r\n3\r\n4" in os.read(screen, 10000)
    assert "\n1\n2\n3\n4\n" in (tmp_path / "log").read_text()


def launcher_run(directory: Path, *command: str, program: str = "", **variables: str) -> CompletedProcess[str]:
    env = {**os.environ, "TFT_OUTPUTS": str(directory / "outputs"), "TFT_RESTARTS": "0", **variables}
    launcher = [program] if program else [sys.executable, "-m", "launcher"]
    argv = [*launcher, "run", *command]
    return subprocess.run(
        argv, cwd=directory, env=env, input="", capture_output=True, text=True, timeout=100, check=False
    )


def test_command_starts_without_nvidias_library_and_with_another_pythonhome(tmp_path: Path) -> None:
    shutil.copy(REPOSITORY / "launcher/bin/launcher", tmp_path / "launcher-script")
    entry_point = tmp_path / "launcher-script-python"
    entry_point.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m launcher "$@"\n')
    entry_point.chmod(0o755)
    (tmp_path / "link").symlink_to(tmp_path / "launcher-script")
    variables = {"PYTHONHOME": str(tmp_path), "CUDA_VISIBLE_DEVICES": "0", "SLURM_STEP_NUM_TASKS": "2"}
    done = launcher_run(tmp_path, "A=1", "eval", "echo $A $PYTHONHOME", program=str(tmp_path / "link"), **variables)
    assert (done.returncode, done.stdout) == (0, f"1 {tmp_path}\n"), done.stderr
    assert "put `launcher run` before `srun`" in done.stderr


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
def test_crash_before_training_is_not_a_success(tmp_path: Path, script: str, code: int, is_reported: bool) -> None:
    (tmp_path / "crash.py").write_text("import a_missing_package\n")
    done = launcher_run(tmp_path, "bash", "-c", script.format(python=sys.executable))
    assert done.returncode == code, done.stderr
    assert ("Python crashed" in done.stderr) is is_reported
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
def test_planned_stop_is_not_restarted(tmp_path: Path, command: list[str], code: int, attempts: int) -> None:
    done = launcher_run(tmp_path, *command, TFT_RESTARTS="1")
    assert (done.returncode, done.stderr.count("launching")) == (code, attempts), done.stderr
    assert not [*tmp_path.glob("outputs/torchft/*/finished.json")]
