"""Tests of `launcher/own_command/argv_and_env.py`."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.node.launch_spec import LaunchSpec, build_launch_spec
from launcher.node.task_context import TaskContext
from launcher.own_command import argv_and_env
from launcher.own_command.argv_and_env import HOOKS_SITE_DIR
from launcher.train.hooks.hook_config import HOOKS_VARIABLE
from tests.support.task_start import env, join_task

__all__ = ["env", "join_task"]


def test_a_command_gets_what_it_would_have_without_this_kit(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    Path("train.py").touch()
    users = {"http_proxy": "http://proxy", "WANDB_RUN_ID": "mine", "TFT_PYTHON": sys.executable, "TFT_COMMAND": "1"}
    of_job = {
        "SLURM_NTASKS_PER_NODE": "1",
        "SLURM_NTASKS": "1",
        "VIRTUAL_ENV": "/launcher",
        "PATH": f"{sys.prefix}/bin:/usr/bin",
    }
    shell = {"VIRTUAL_ENV": None, "PYTHONSAFEPATH": "1"}
    array = {"SLURM_ARRAY_TASK_ID": "0", "SLURM_ARRAY_TASK_COUNT": "1", "SLURM_ARRAY_TASK_MAX": "0"}
    alone = {**env, **users, **of_job, **array, "TFT_SHELL": json.dumps(shell)}
    del alone["TORCHFT_LIGHTHOUSE"]
    place = join_task(alone, "train.py", "--name", "{replica}/{replicas}")
    got = argv_and_env.prepare_command_launch(build_launch_spec(place, 2, alone, "", "worker-1:20000"), place, 2, alone)

    found = {name: text for name, text in got.env.items() if not name.startswith("TFT_")}
    assert not [name for name in found if "FT_" in name or "REPLICA" in name or "DUMP_ON_TIMEOUT" in name]
    assert not [name for name in found if name.startswith(("SLURM_ARRAY", "SLURM_NTASKS", "VIRTUAL_ENV"))]
    assert (found["http_proxy"], found["WANDB_RUN_ID"]) == ("http://proxy", "mine")
    assert argv_and_env.command_environment(replace(place, replica=1), 1, users, {})["WANDB_RUN_ID"] == "mine-replica-1"
    assert (found["PATH"], found["PYTHONSAFEPATH"]) == ("/usr/bin", "1")
    assert got.flags == ["train.py", "--name", "0/1"]

    smaller = replace(place, nodes=("w0", "w2"))
    env_of_three = {
        **alone,
        "SLURM_JOB_NUM_NODES": "3",
        "SLURM_JOB_NODELIST": "w[0-2]",
        "SLURM_JOB_CPUS_PER_NODE": "64(x3)",
    }
    found = argv_and_env.command_environment(smaller, 2, env_of_three, {})
    names = ("SLURM_JOB_NUM_NODES", "SLURM_JOB_NODELIST", "SLURM_NODELIST", "SLURM_TASKS_PER_NODE")
    assert [found[name] for name in names] == ["2", "w0,w2", "w0,w2", "64(x2)"], "mpirun reads the last two"


@pytest.mark.parametrize(
    ("line", "is_once"),
    [
        ("srun -N 2 python train.py", True),
        ("    time /usr/bin/srun --ntasks 2 torchrun train.py", True),
        ('LAUNCHER="srun --label"; $LAUNCHER python train.py', True),
        ("first=$(hostname); mpirun -n 16 python train.py", True),
        ("torchrun --nnodes 2 train.py # not with srun", False),
        ("echo this needs no srun", False),
        ('export WANDB_NOTES="two nodes, started without srun"', False),
        ("bash -c 'cd here; srun python train.py'", True),
        ("torchrun --nnodes 2 train.py --out my-srun", False),
    ],
)
def test_a_job_script_that_reaches_all_nodes_itself_starts_once(line: str, is_once: bool, tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text(f"#!/bin/bash\n# srun is known\n{line}\n")
    assert argv_and_env.launches_on_all_nodes(["env", "A=1", "bash", str(tmp_path / "job.sh"), "srun"]) is is_once


def test_accelerate_learns_which_node_it_is_on() -> None:
    """It starts torchrun in its own process, and first counts its machines."""
    words = ["accelerate", "launch", "--num_machines=2", "train.py"]
    env = {"TFT_EVENTS": "events"}
    first = LaunchSpec(entry="", flags=words, env=env, folder="", ranks=1, master="w0:20000", nodes=["w0", "w1"])
    found = argv_and_env.with_rendezvous_flags(first.for_node(1))
    assert found[2:5] == ["--machine_rank=1", "--main_process_ip=w0", "--main_process_port=20000"]
    assert [*found[:2], *found[6:]] == words
    assert argv_and_env.with_rendezvous_flags(replace(first, nodes=["w0"])) == words


def test_a_command_without_hooks_gets_flags_in_place_of_typed_ones() -> None:
    env = {"TFT_EVENTS": "events", "TFT_WITHOUT_HOOKS": "1", "MINE": "1"}
    typed = [
        "--nnodes",
        "2",
        "--node_rank=7",
        "--rdzv-backend",
        "c10d",
        "--nproc-per-node",
        "8",
        "t.py",
        "--nnodes",
        "3",
    ]
    start = LaunchSpec(
        entry="", flags=["torchrun", *typed], env=env, folder="", ranks=1, master="w0:20000", nodes=["w0", "w1"]
    ).for_node(1)
    program, *flags = argv_and_env.node_argv(start)
    expected = {"--nnodes=2", "--node-rank=1", "--rdzv-backend=static", "--rdzv-endpoint=w0:20000", "--max-restarts=0"}
    assert program == "torchrun"
    assert {*flags[:5]} == expected
    assert flags[5:] == ["--nproc-per-node", "8", "t.py", "--nnodes", "3"]

    got = argv_and_env.node_environment(start, Path("sockets"), Path("log"))
    assert got["MINE"] == "1"
    assert not [name for name in got if name.startswith(("TFT_", "PYTHON"))]


@pytest.mark.parametrize(("flag", "names_python"), [("--nv", True), ("--writable", False)])
def test_where_apptainer_cannot_show_the_hooks_torchrun_finds_python_itself(
    flag: str, names_python: bool, tmp_path: Path
) -> None:
    (tmp_path / "apptainer").touch(mode=0o755)
    words = ["apptainer", "exec", flag, "x.sif", "torchrun", "train.py"]
    env = {"TFT_EVENTS": "/run/events", "PATH": str(tmp_path)}
    begun = LaunchSpec(entry="", flags=words, env=env, folder="", ranks=1, master="w0:1", nodes=["w0"])
    got = argv_and_env.node_environment(begun, tmp_path, Path("log"))
    assert any("PYTHON_EXEC" in name for name in got) == names_python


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
