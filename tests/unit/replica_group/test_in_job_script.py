"""`launcher run`: a command in a job script, as it would run without these two words."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common import parent
from launcher.common.errors import UsageError
from launcher.jobs.sbatch_script import (
    per_node_settings,
    read_sbatch_script,
    runs_on_each_node,
    sbatch_flags_for,
    wrap_job_script,
)
from launcher.node.launch_spec import LaunchSpec
from launcher.own_command.argv_and_env import HOOKS_SITE_DIR, HOOKS_VARIABLE
from launcher.own_command.command_process import CommandProcess
from launcher.own_command.run_identity import claim_run
from launcher.own_command.script_copy import save_script_copy, with_script_copy
from launcher.run import Outputs, RunDir
from launcher.settings import resolve_settings
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun


def test_each_line_of_a_script_has_its_run_also_after_a_requeue(tmp_path: Path) -> None:
    outputs = Outputs(tmp_path)
    first = [claim_run(outputs, "12_3", words, "0").name for words in (["a"], ["b"], ["a"])]
    assert first == ["tft-12_3", "tft-12_3-2", "tft-12_3-3"]
    # In the background, they may begin in another order.
    assert [claim_run(outputs, "12_3", words, "1").name for words in (["b"], ["a"], ["a"])] == [
        "tft-12_3-2",
        "tft-12_3",
        "tft-12_3-3",
    ]
    assert [run.name for run in outputs.runs()] == sorted(first)


@pytest.mark.parametrize(("name", "jobs"), [("tft-12_3", ["15|12|3", "14|12|2"]), ("tft-12-2", ["12|12|N/A"])])
def test_its_job_is_the_only_task(fake_run: FakeRun, tmp_path: Path, name: str, jobs: list[str]) -> None:
    fake_run.on("squeue", out="".join(f"{job}|RUNNING|n1|N/A|(null)|main|None\n" for job in jobs))
    run = RunDir(tmp_path / name)
    (job,) = Slurm(fake_run).tasks(run)
    assert (job.task, job.name) == (0, run.slurm_job_id)


@pytest.mark.parametrize("is_sent_to_all", [False, True])
def test_a_command_gets_each_signal_once(tmp_path: Path, is_sent_to_all: bool) -> None:
    """Slurm sends some to all processes of a job, and a shell to the launcher alone."""
    script = 'trap "echo heard" TERM; echo ready; sleep 1 & wait; wait; exit 3'
    command = subprocess.Popen(
        parent.die_with_parent_argv(["bash", "-c", script], parent.SAME_SESSION_FLAG),
        stdout=subprocess.PIPE,
        start_new_session=True,
        text=True,
    )
    assert command.stdout
    assert command.stdout.readline() == "ready\n"
    if is_sent_to_all:
        os.killpg(command.pid, signal.SIGTERM)
    else:
        time.sleep(0.2)
    assert parent.has_pending_signal(command.pid, signal.SIGTERM) is is_sent_to_all
    assert command.communicate(timeout=20)[0] == ("heard\n" if is_sent_to_all else "")
    assert command.returncode == 3


def test_slurm_gets_the_job_script_with_one_line_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its own lines win over those of this kit, and options over its lines. The launcher knows all other options."""
    monkeypatch.chdir(tmp_path)
    text = "#!/bin/bash\n#SBATCH -J train.sh\n#SBATCH --time=10\n\nsrun a\n"
    Path("job.sh").write_text(text)
    typed = {"partition": "gpu", "gpus_per_node": 2, "on_alert": "mail me"}
    settings = resolve_settings(typed, {}, "")
    assert sbatch_flags_for(settings, typed) == ["--partition=gpu", "--gpus-per-node=2"]
    script = wrap_job_script(["bash", "job.sh", "x"], text, settings, typed)
    begin, *usual, name, limit, _, added, command = script.splitlines()
    assert [begin, name, limit, command] == [text.splitlines()[number] for number in (0, 1, 2, 4)]
    assert "#SBATCH --requeue" in usual
    assert "'TFT_ON_ALERT=mail me'" in added
    assert added.partition("; else")[0].endswith('run --requeue --script "$0" -- bash job.sh x')


@pytest.mark.parametrize(
    ("line", "begin", "has_lines"),
    [
        ("bash job.sh", "#!/bin/bash\n# a comment\n\n#SBATCH --time=10\n", True),
        ("bash -x job.sh", "#SBATCH --time=10\n", True),
        ("./job.sh", "#!/bin/bash\n#SBATCH --time=10\n", True),
        ("env A=1 bash job.sh", "#!/bin/bash\n#SBATCH --time=10\n", True),
        ("bash job.sh", "#!/bin/bash\nset -e\n#SBATCH --time=10\n", False),
        ("bash job.sh", "#!/bin/bash\n##SBATCH --time=10\n", False),
        ("torchrun --nnodes 2 job.sh", "#SBATCH --time=10\n", False),
    ],
)
def test_a_job_script_has_lines_that_sbatch_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, begin: str, has_lines: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text(f"{begin}true\n")
    assert bool(read_sbatch_script(line.split())) is has_lines


@pytest.mark.parametrize(
    ("lines", "command", "is_on_each"),
    [
        ("--nodes=2", "torchrun --nnodes 2 train.py", True),
        ("-N 2", "accelerate launch \\\n  --num_machines=2 train.py", True),
        ("--nodes=2", "srun torchrun --nnodes 2 train.py", False),
        ("--nodes=2", "deepspeed --hostfile hosts train.py", False),
        ("--nodes=2", "torchrun --nnodes 1 train.py", False),
        ("--nodes=1", "torchrun --nnodes $SLURM_NNODES train.py", False),
        ("--nodes=1k", "torchrun --nnodes 1000 train.py", False),
    ],
)
def test_this_kit_starts_a_torchrun_that_nothing_else_starts_on_the_other_nodes(
    lines: str, command: str, is_on_each: bool
) -> None:
    assert runs_on_each_node(f"#!/bin/bash\n#SBATCH {lines}\n{command}\n", ()) is is_on_each


def test_an_indented_comment_does_not_end_the_directives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    header = "#SBATCH -N 2\n  # ten minutes\n#SBATCH --time=10\n  #SBATCH --qos=ignored\n"
    script = f"#!/bin/bash\n{header}true\n"
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text(script)
    assert per_node_settings(script, ())["lines"] == ["-N", "2", "--time=10"]
    assert header in wrap_job_script(["bash", "job.sh"], script, resolve_settings({}, {}), ())


def test_an_unmatched_quote_in_a_directive_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match=r"#SBATCH lines .*No closing quotation"):
        per_node_settings("#!/bin/bash\n#SBATCH --job-name=bob's\ntrue\n", ())


def test_an_array_is_refused_where_this_kit_starts_the_script_on_each_node() -> None:
    with pytest.raises(UsageError, match="requests a job array"):
        per_node_settings("#!/bin/bash\n#SBATCH -N 2 -a 0-3\ntorchrun --nnodes 2 a.py\n", ())


@pytest.mark.parametrize(
    ("line", "begin", "said"),
    [
        ("bash job.sh a b", "#!/bin/bash -u", "job.sh job.sh a b hu"),
        ("./job.sh a b", "#!/bin/bash -u", "./job.sh ./job.sh a b hu"),
        ("bash -e job.sh a b", "", "job.sh job.sh a b eh"),
        ("env A=1 bash job.sh a b", "", "job.sh job.sh a b h"),
    ],
)
def test_a_run_has_a_copy_of_its_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, begin: str, said: str
) -> None:
    """The script knows no difference: it finds its own folder, and has its arguments and the flags of its shell."""
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text(f'{begin}\necho "${{BASH_SOURCE[0]}} $0 $* ${{-//[Bc]/}}"\n')
    run = RunDir(tmp_path / "tft-1")
    run.path.mkdir()
    save_script_copy(run, line.split())
    Path("job.sh").write_text("echo that of the next run\n")
    done = subprocess.run(with_script_copy(line.split(), run.script), capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == (f"{said}\n", "")


@pytest.mark.parametrize(
    ("own", "job", "has_hooks"), [("12", "12", True), ("12", "13", False), ("", "13", False), ("", "", True)]
)
def test_a_job_that_a_training_submits_has_no_hooks(own: str, job: str, has_hooks: bool) -> None:
    """It inherits the variables. Its end would be taken for that of the training."""
    env = {"PYTHONPATH": str(HOOKS_SITE_DIR), HOOKS_VARIABLE: json.dumps({"TFT_JOB": own})} | (
        {"SLURM_JOB_ID": job} if job else {}
    )
    ask = "import sys; print(any(type(finder).__name__ == 'ImportFinder' for finder in sys.meta_path))"
    said = subprocess.run([sys.executable, "-c", ask], env=env, capture_output=True, text=True, check=True)
    assert said.stdout == f"{has_hooks}\n", said.stderr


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
