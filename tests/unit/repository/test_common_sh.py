"""The job scripts' shared shell: logs, modules, environment, container."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from launcher.monitor.logs.event_stream import RunDirSource
from tests.support.job_shell import bash
from tests.support.paths import REPOSITORY


@pytest.fixture
def node(hostile_dir: Path) -> Path:
    """A folder with a virtual environment and an `apptainer` that says what it was told."""
    (hostile_dir / ".env" / "bin").mkdir(parents=True)
    (hostile_dir / ".env" / "bin" / "activate").write_text("echo activated\n")
    (hostile_dir / "bin").mkdir()
    program = hostile_dir / "bin" / "apptainer"
    program.write_text('#!/bin/sh\nfor word in "$@"; do echo "<$word>"; done\n')
    program.chmod(0o755)
    return hostile_dir


def test_without_a_container_a_command_runs_on_the_node(node: Path) -> None:
    done = bash("tft_activate; tft_run printf '%s|' 'a b' '$(x)'", node)
    assert (done.returncode, done.stdout) == (0, "activated\na b|$(x)|")


def test_in_a_container_a_command_has_this_folder(node: Path) -> None:
    image = node / "my image.sif"
    image.touch()
    done = bash("tft_activate; tft_run python -m 'x y'", node, TFT_CONTAINER=str(image))
    assert done.returncode == 0, done.stderr
    words = done.stdout.removeprefix("activated\n")
    assert words.startswith("<exec>\n<--nv>\n<--bind>\n<")
    assert words.endswith(f"<{image}>\n<python>\n<-m>\n<x y>\n")


@pytest.mark.parametrize(
    ("env", "words"),
    [
        ({"TFT_CONTAINER": "no.sif"}, "no container image at no.sif"),
        ({"TFT_MODULES": "cuda"}, "this node has no 'module' command"),
        ({"TFT_ENV": "elsewhere"}, "no virtual environment at elsewhere: run 'make setup'"),
    ],
)
def test_what_is_missing_is_said_in_a_line(node: Path, env: dict[str, str], words: str) -> None:
    done = bash("tft_activate", node, **env)
    assert done.returncode == 2
    assert words in done.stderr
    assert len(done.stderr.splitlines()) == 1


def test_a_python_that_only_the_login_node_has_is_named(node: Path) -> None:
    python = node / ".env/bin/python"
    python.symlink_to("python3")
    python.with_name("python3").symlink_to("/home/me/python3.12")

    done = bash("tft_activate", node)
    assert (done.returncode, done.stdout) == (2, "")
    assert "/home/me/python3.12" in done.stderr
    assert len(done.stderr.splitlines()) == 1

    image = node / "image.sif"
    image.touch()
    assert bash("tft_activate", node, TFT_CONTAINER=str(image)).stdout == "activated\n", "the image may have it"


def test_without_an_environment_here_the_one_of_the_submission_counts(node: Path) -> None:
    other = node / "other" / "bin"
    other.mkdir(parents=True)
    (other / "launcher").write_text("#!/bin/sh\n")
    (other / "launcher").chmod(0o755)
    (other / "python").symlink_to("/bin/true")

    found = "module() { PATH=/usr/bin; }; tft_activate; command -v python"
    path = f"{other}:{os.environ['PATH']}"
    assert bash(found, node, PATH=path).stdout.startswith("activated\n"), "there is .env"

    (node / ".env").rename(node / "env")
    done = bash(found, node, PATH=path, TFT_MODULES="cuda")
    assert (done.stdout, done.stderr) == (f"{other}/python\n", "")


def test_modules_are_loaded_in_order_and_before_the_environment(node: Path) -> None:
    module = 'module() { echo "module $*"; [ "$2" != bad ]; }\n'
    done = bash(f"{module}tft_activate", node, TFT_MODULES="cuda/12.8 openmpi")
    assert done.stdout == "module load cuda/12.8\nmodule load openmpi\nactivated\n"
    done = bash(f"{module}tft_activate", node, TFT_MODULES="bad")
    assert (done.returncode, "module bad cannot be loaded" in done.stderr) == (2, True)


def test_modules_are_loaded_if_the_shell_of_the_submission_did_not_hand_the_function_on(node: Path) -> None:
    """As from zsh, Jupyter and cron. The scripts of a site use variables that are not set."""
    start = node / "modules" / "init" / "bash"
    start.parent.mkdir(parents=True)
    start.write_text('false; module() { echo "module $*$unset"; }\n')
    done = bash("tft_activate", node, TFT_MODULES="cuda/12.8", MODULESHOME=str(node / "modules"))
    assert (done.stdout, done.stderr) == ("module load cuda/12.8\nactivated\n", "")


def test_a_task_comes_back_though_a_variable_of_the_shell_forbids_it(node: Path) -> None:
    (node / "bin" / "scontrol").symlink_to("apptainer")
    task = {"SLURM_JOB_ID": "9", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "1"}
    done = bash("tft_may_come_back", node, **task, SBATCH_NO_REQUEUE="1")
    assert done.stdout.split() == ["<update>", "<JobId=7_1>", "<Requeue=1>"]
    assert bash("tft_may_come_back", node, **task).stdout == ""


@pytest.mark.parametrize(
    ("task", "first_node", "is_requeued"),
    [
        ("RUNNING w0 w1 w2", "alloc", False),
        ("RUNNING w1 w2", "down*", True),
        ("RUNNING w1 w2", "idle", True),  # the node is back, and its script is not
        ("COMPLETING w1 w2", "down", True),
        ("COMPLETING w1 w2", "idle", False),  # it has failed by itself, or was cancelled
        ("PENDING", "down", False),
        ("", "down", False),  # nobody knows
    ],
)
def test_a_task_that_has_lost_its_first_node_is_requeued(
    node: Path, task: str, first_node: str, is_requeued: bool
) -> None:
    programs = {
        "squeue": f"echo {task}" if task else "exit 1",
        "sinfo": f"echo {first_node}",
        "scontrol": 'case $1 in requeue) echo "$@" ;; *) shift 2; printf "%s\\n" $* ;; esac',
        "sleep": "kill -TERM $PPID",
    }
    for name, text in programs.items():
        (node / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (node / "bin" / name).chmod(0o755)
    done = bash("tft_requeue_without w0 7_0", node, SLURM_PROCID="0")
    assert done.stdout == ("requeue 7_0\n" if is_requeued else "")


@pytest.mark.parametrize(("restarts", "output"), [(1, "requeue 7_0\n"), (2, "")])
def test_a_watcher_does_not_requeue_a_later_start_of_its_task(node: Path, restarts: int, output: str) -> None:
    programs = {
        "squeue": "echo RUNNING w1 w2",
        "scontrol": f'case $1 in requeue) echo "$@" ;; *) echo Restarts={restarts} ;; esac',
        "sleep": "kill -TERM $PPID",
    }
    for name, text in programs.items():
        (node / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (node / "bin" / name).chmod(0o755)
    assert bash("tft_requeue_without w0 7_0", node, SLURM_PROCID="0", SLURM_RESTART_COUNT="1").stdout == output


def test_soft_limits_are_as_high_as_the_node_allows(node: Path) -> None:
    done = bash("ulimit -S -n; ulimit -H -n; ulimit -S -l; ulimit -H -l", node)
    files, most_files, locked, most_locked = done.stdout.split()
    assert (files, locked) == (most_files, most_locked)


def logs(folder: Path, words: str, target: Path) -> subprocess.CompletedProcess[str]:
    """A task whose output Slurm has opened at ``target``."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with target.open("a") as out, target.with_suffix(".err").open("a") as err:
        return subprocess.run(
            ["bash", "-c", f"source {REPOSITORY}/slurm/common.sh; tft_keep_logs run tft-5_0; {words}"],
            env={**os.environ, "SLURM_SUBMIT_DIR": str(folder)}, stdout=out, stderr=err,
            text=True, timeout=20, check=True,
        )  # fmt: skip


def test_a_task_has_one_log_over_requeues_under_two_names(hostile_dir: Path) -> None:
    for word in ("first", "second"):
        logs(hostile_dir, f"echo {word}; echo {word} >&2", hostile_dir / ".slurm" / "tft-5_0.out")
    for name in ("run/tft-5_0.out", "run/tft-5_0.err", ".slurm/tft-5_0.out"):
        assert (hostile_dir / name).read_text() == "first\nsecond\n"


def test_the_monitor_reads_what_slurm_writes_to_the_log_of_a_replacement_task(hostile_dir: Path) -> None:
    logs(hostile_dir, "true", hostile_dir / ".slurm" / "tft-5_0.out")
    for _start in range(2):
        logs(hostile_dir, "true", hostile_dir / ".slurm" / "tft-9_0.out")
    message = "slurmstepd: error: *** JOB 9 ON w1 CANCELLED AT 2026-01-01T00:00:00 DUE TO PREEMPTION ***\n"
    (hostile_dir / ".slurm" / "tft-9_0.err").write_text(message)

    (event,) = RunDirSource(hostile_dir / "run").read_new_events(final=True)
    assert (event.kind, event.replica, event.get("due")) == ("slurm_cancelled", 0, "PREEMPTION")


def test_a_task_that_joins_appends_to_the_log_that_is_there(hostile_dir: Path) -> None:
    logs(hostile_dir, "echo first", hostile_dir / ".slurm" / "tft-5_0.out")
    logs(hostile_dir, "echo joined; echo wrong >&2", hostile_dir / ".slurm" / "tft-9_0.out")
    assert (hostile_dir / "run" / "tft-5_0.out").read_text() == "first\njoined\n"
    assert (hostile_dir / "run" / "tft-5_0.err").read_text() == "wrong\n"
    assert (hostile_dir / ".slurm" / "tft-9_0.out").read_text() == ""


def test_the_lighthouse_ends_in_order_with_its_job(node: Path) -> None:
    (node / "slurm").symlink_to(REPOSITORY / "slurm")
    program = node / "bin" / "python"
    program.write_text("#!/bin/bash\ntrap 'echo down; exit' TERM\necho up\nfor _ in {1..500}; do sleep 0.05; done\n")
    program.chmod(0o755)

    env = {"PATH": f"{node}/bin:{os.environ['PATH']}", "SLURM_SUBMIT_DIR": str(node)}
    command = ["bash", str(REPOSITORY / "slurm/lighthouse.sbatch")]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout is not None
        while job.stdout.readline() != "up\n":
            assert job.poll() is None
        job.terminate()  # as Slurm does: the shell, and not what it has started
        assert job.communicate(timeout=20)[0] == "down\n"
    assert job.returncode == 0
