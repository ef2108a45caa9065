"""Tests of `launcher/extras/own_command/processes/argv_and_env.py`."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.extras.hooks.hook_config import HOOKS_VARIABLE
from launcher.extras.own_command.processes import argv_and_env
from launcher.extras.own_command.processes.argv_and_env import HOOKS_SITE_DIR
from launcher.node.launch_spec import LaunchSpec, build_launch_spec
from launcher.node.task_context import TaskContext


def test_user_command_gets_submit_shell_environment_without_torchft_or_job_array_variables(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    Path("train.py").touch()
    user_env = {"http_proxy": "http://proxy", "WANDB_RUN_ID": "mine", "TFT_PYTHON": sys.executable, "TFT_COMMAND": "1"}
    job_env = {
        "SLURM_NTASKS_PER_NODE": "1",
        "SLURM_NTASKS": "1",
        "VIRTUAL_ENV": "/launcher",
        "PATH": f"{sys.prefix}/bin:/usr/bin",
    }
    shell = {"VIRTUAL_ENV": None, "PYTHONSAFEPATH": "1"}
    array = {"SLURM_ARRAY_TASK_ID": "0", "SLURM_ARRAY_TASK_COUNT": "1", "SLURM_ARRAY_TASK_MAX": "0"}
    task_env = {**env, **user_env, **job_env, **array, "TFT_SHELL": json.dumps(shell)}
    del task_env["TORCHFT_LIGHTHOUSE"]
    context = join_task(task_env, "train.py", "--name", "{replica}/{replicas}")
    spec = argv_and_env.prepare_command_launch(
        build_launch_spec(context, 2, task_env, "", "worker-1:20000"), context, 2, task_env
    )

    command_env = {name: text for name, text in spec.env.items() if not name.startswith("TFT_")}
    assert not [name for name in command_env if "FT_" in name or "REPLICA" in name or "DUMP_ON_TIMEOUT" in name]
    assert not [name for name in command_env if name.startswith(("SLURM_ARRAY", "SLURM_NTASKS", "VIRTUAL_ENV"))]
    assert (command_env["http_proxy"], command_env["WANDB_RUN_ID"]) == ("http://proxy", "mine")
    assert (
        argv_and_env.command_environment(replace(context, replica=1), 1, user_env, {})["WANDB_RUN_ID"]
        == "mine-replica-1"
    )
    assert (command_env["PATH"], command_env["PYTHONSAFEPATH"]) == ("/usr/bin", "1")
    assert spec.flags == ["train.py", "--name", "0/1"]

    start_env = dict.fromkeys(("LAUNCHER_RUN", "LAUNCHER_SUBMIT_TIME", "LAUNCHER_ARGUMENTS", "LAUNCHER_WORKDIR"), "1")
    assert start_env.keys() & argv_and_env.command_environment(context, 1, start_env, {}) == {"LAUNCHER_WORKDIR"}

    smaller = replace(context, nodes=("w0", "w2"))
    three_node_env = {
        **task_env,
        "SLURM_JOB_NUM_NODES": "3",
        "SLURM_JOB_NODELIST": "w[0-2]",
        "SLURM_JOB_CPUS_PER_NODE": "64(x3)",
    }
    command_env = argv_and_env.command_environment(smaller, 2, three_node_env, {})
    names = ("SLURM_JOB_NUM_NODES", "SLURM_JOB_NODELIST", "SLURM_NODELIST", "SLURM_TASKS_PER_NODE")
    assert [command_env[name] for name in names] == ["2", "w0,w2", "w0,w2", "64(x2)"], "mpirun reads the last two"


@pytest.mark.parametrize(
    ("line", "expected"),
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
def test_script_with_srun_or_mpirun_is_detected_as_launching_on_all_nodes(
    line: str, expected: bool, tmp_path: Path
) -> None:
    (tmp_path / "job.sh").write_text(f"#!/bin/bash\n# srun is known\n{line}\n")
    assert argv_and_env.launches_on_all_nodes(["env", "A=1", "bash", str(tmp_path / "job.sh"), "srun"]) is expected


def test_accelerate_gets_machine_rank_and_rendezvous_flags_only_on_several_nodes() -> None:
    """accelerate checks its machine count before it starts torchrun in the same process."""
    words = ["accelerate", "launch", "--num_machines=2", "train.py"]
    env = {"TFT_EVENTS": "events"}
    first = LaunchSpec(entry="", flags=words, env=env, folder="", ranks=1, master="w0:20000", nodes=["w0", "w1"])
    argv = argv_and_env.with_rendezvous_flags(first.for_node(1))
    assert argv[2:5] == ["--machine_rank=1", "--main_process_ip=w0", "--main_process_port=20000"]
    assert [*argv[:2], *argv[6:]] == words
    assert argv_and_env.with_rendezvous_flags(replace(first, nodes=["w0"])) == words


def test_torchrun_rendezvous_flags_are_overridden_if_hooks_are_off() -> None:
    env = {"TFT_EVENTS": "events", "TFT_WITHOUT_HOOKS": "1", "MINE": "1"}
    user_flags = [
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
    spec = LaunchSpec(
        entry="", flags=["torchrun", *user_flags], env=env, folder="", ranks=1, master="w0:20000", nodes=["w0", "w1"]
    ).for_node(1)
    program, *flags = argv_and_env.node_argv(spec)
    expected = {"--nnodes=2", "--node-rank=1", "--rdzv-backend=static", "--rdzv-endpoint=w0:20000", "--max-restarts=0"}
    assert program == "torchrun"
    assert {*flags[:5]} == expected
    assert flags[5:] == ["--nproc-per-node", "8", "t.py", "--nnodes", "3"]

    node_env = argv_and_env.node_environment(spec, Path("sockets"), Path("log"))
    assert node_env["MINE"] == "1"
    assert not [name for name in node_env if name.startswith(("TFT_", "PYTHON"))]


@pytest.mark.parametrize(
    ("flags", "wrapper"), [("--job-name time", ""), ("-N2", "apptainer exec --nv x.sif"), ("-l", "env A=1")]
)
def test_flags_for_one_node_follow_the_users_srun_flags_and_precede_a_wrapper(flags: str, wrapper: str) -> None:
    argv = argv_and_env.restrict_srun_to_node(f"srun {flags} {wrapper}".split(), "w1", ["torchrun"])
    expected = f"{flags} --nodes=1 --ntasks=1 --ntasks-per-node=1 --nodelist=w1 {wrapper} torchrun".split()
    assert argv[-len(expected) :] == expected


@pytest.mark.parametrize(("flag", "sets_python_exec"), [("--nv", True), ("--writable", False)])
def test_python_exec_variable_is_set_for_apptainer_unless_container_is_writable(
    flag: str, sets_python_exec: bool, tmp_path: Path
) -> None:
    (tmp_path / "apptainer").touch(mode=0o755)
    words = ["apptainer", "exec", flag, "x.sif", "torchrun", "train.py"]
    env = {"TFT_EVENTS": "/run/events", "PATH": str(tmp_path)}
    spec = LaunchSpec(entry="", flags=words, env=env, folder="", ranks=1, master="w0:1", nodes=["w0"])
    node_env = argv_and_env.node_environment(spec, tmp_path, Path("log"))
    assert any("PYTHON_EXEC" in name for name in node_env) == sets_python_exec


@pytest.mark.parametrize(
    ("hooks_job", "job", "has_hooks"), [("12", "12", True), ("12", "13", False), ("", "13", False), ("", "", True)]
)
def test_hooks_load_only_in_their_own_slurm_job_and_not_in_one_that_inherits_their_variables(
    hooks_job: str, job: str, has_hooks: bool
) -> None:
    """The other job inherits the variables, and its exit would be attributed to the training."""
    env = {"PYTHONPATH": str(HOOKS_SITE_DIR), HOOKS_VARIABLE: json.dumps({"TFT_JOB": hooks_job})} | (
        {"SLURM_JOB_ID": job} if job else {}
    )
    code = "import sys; print(any(type(finder).__name__ == 'ImportFinder' for finder in sys.meta_path))"
    result = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    assert result.stdout == f"{has_hooks}\n", result.stderr
