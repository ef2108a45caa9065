"""`launcher run` starts whatever the shell would start, and distinguishes failures from planned stops."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from launcher.common.errors import BlindError
from launcher.own_command.shell_words import executable_argv
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.paths import REPOSITORY


def launcher_run(directory: Path, *command: str, program: str = "", **variables: str) -> CompletedProcess[str]:
    env = {**os.environ, "TFT_OUTPUTS": str(directory / "outputs"), "TFT_RESTARTS": "0", **variables}
    launcher = [program] if program else [sys.executable, "-m", "launcher"]
    argv = [*launcher, "run", *command]
    return subprocess.run(
        argv, cwd=directory, env=env, input="", capture_output=True, text=True, timeout=100, check=False
    )


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (["A=1", "B=two words", "printenv", "A", "B"], "1\ntwo words\n"),
        (["eval", "echo 'a  b' | tr a c"], "c  b\n"),
        (["A=1", "eval", "echo", "$A"], "1\n"),
        (["exec", "echo", "$A"], "$A\n"),
        (["greet", "a b"], "hello a b\n"),
        (["./no-shebang", "a b"], "a b\n"),
    ],
)
def test_shell_words_become_a_program(tmp_path: Path, words: list[str], output: str) -> None:
    (tmp_path / "no-shebang").write_text('echo "$1"\n')
    (tmp_path / "no-shebang").chmod(0o755)
    env = {**os.environ, "BASH_FUNC_greet%%": '() { echo hello "$1"; }'}
    command = executable_argv([word.replace("./", f"{tmp_path}/") for word in words], env)
    assert subprocess.run(command, env=env, capture_output=True, text=True, timeout=20, check=True).stdout == output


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


SAVES_ON_SIGNAL = "import os, signal, sys; signal.signal(10, lambda *_: sys.exit(99)); os.kill(os.getpid(), 10)"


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


@pytest.mark.parametrize(
    ("fields", "is_batch", "is_preempted"),
    [
        ("BatchFlag=0", False, False),
        ("BatchFlag=3 PreemptTime=None", True, False),
        ("BatchFlag=10 PreemptTime=2026-01-02T00:05:00", True, True),
        ("BatchFlag=1 PreemptTime=2026-01-01T00:05:00", True, False),
    ],
)
def test_job_status(fake_run: FakeRun, fields: str, is_batch: bool, is_preempted: bool) -> None:
    fake_run.on("scontrol", out=f"JobId=5 JobState=RUNNING Requeue=1 StartTime=2026-01-02T00:00:00 {fields}\n")
    status = Slurm(fake_run).job_status("5")
    assert (status.is_batch, status.may_requeue, status.is_preempted) == (is_batch, True, is_preempted)


def test_unreadable_job_status_is_an_error(fake_run: FakeRun) -> None:
    fake_run.on("scontrol", out="JobId=5\n")
    with pytest.raises(BlindError):
        Slurm(fake_run).job_status("5")
