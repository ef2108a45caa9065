"""Tests of deriving the Slurm resources from a user's command, and of rejecting invalid commands."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.sbatch_inputs import to_sbatch_flags, to_task_env
from launcher.config.setting_layers import merge_layers
from launcher.extras.own_command.parsing.command_parser import (
    container_python_argv,
    gpu_usage_hints,
    guess_interpreter,
    settings_from_command,
)

pytestmark = pytest.mark.usefixtures("programs")


@pytest.mark.parametrize(
    ("line", "nodes", "ranks"),
    [
        ("torchrun train.py", 1, None),
        ("torchrun --nnodes=2:4 --nproc_per_node 8 --rdzv_backend c10d --tee 3 -m my.train --nnodes 7", 4, 8),
        ("torchrun --nproc-per-node=gpu --max-restarts=3 train.py --nproc-per-node 7", 1, None),
        ("torchrun --nnode 1 --rdzv-end host:1 -r 3 -t 3 --log_dir logs --nproc-per-n 2 train.py -- x", 1, 2),
        ("torchrun --new-flag=7 --other-flag 7 --nnodes 2 train.py --nnodes 3", 2, None),
        ("torchrun --no-python --nproc-per-node 2 ./run.sh", 1, 2),
        ("python3 -u -X dev -m torch.distributed.run --nnodes 2 --nproc-per-node 4 train.py", 2, 4),
        ("python3 -m torch.distributed.launch --nproc_per_node 4 --use_env train.py", 1, 4),
        ("python3 -W ignore train.py --nnodes 2", 1, None),
        ("python3 -c 'print(1)'", 1, None),
        ("uv run --no-sync torchrun --nnodes 2 --nproc-per-node 8 train.py", 2, 8),
        ("uv run --python /env/bin/python torchrun --nproc-per-node 2 train.py", 1, 2),
        ("uv run --python /env/bin/python python train.py", 1, None),
        ("./run.sh --launcher torchrun --nnodes 2", 1, None),
        ("CUDA_VISIBLE_DEVICES=0 torchrun --nproc-per-node 1 train.py", 1, 1),
        ("accelerate launch --num_machines 2 --num_processes 16 --mixed_precision bf16 train.py", 2, 8),
        ("accelerate launch --config_file fsdp.yaml train.py", 4, 8),
        ("deepspeed --num_gpus 4 train.py --deepspeed zero.json", 1, 4),
        ("srun -N 2 --ntasks-per-node=8 python3 train.py", 2, 8),
        ("srun --ntasks 16 --ntasks-per-node=8 python3 train.py", 2, 8),
        ("srun -n 2 python3 train.py", 1, 2),
        ("./run.sh --nnodes 2", 1, None),
        ("apptainer exec --nv -B /data:/data x.sif torchrun --nnodes 4 --nproc-per-node 8 /opt/train.py", 4, 8),
        ("srun -N 4 --container-image=a#b:c torchrun --nnodes 4 --nproc-per-node 8 train.py", 4, 8),
        ("srun -N 2 accelerate launch --num_processes 8 train.py", 2, 8),
        ("nsys profile -o out --trace=cuda torchrun --nnodes 2 --nproc-per-node 4 train.py", 2, 4),
        # Flags after the script belong to the script.
        ("accelerate launch --config_file fsdp.yaml train.py --config b.yaml --num_processes 64", 4, 8),
        ("accelerate launch --multi_gpu --num_processes=2 -m my.train --num_machines 3", 1, 2),
        ("accelerate launch --mixed_precision bf16 --num_machines 2 train.py -n 7", 2, None),
        ("srun -N2 -l --ntasks-per-node 4 python3 train.py -N 7 --ntasks 99", 2, 4),
        ("srun -N 2 --gpus-per-node=h100:4 ./run.sh", 2, 4),
        ("deepspeed --num_gpus=4 train.py --num_nodes 3", 1, 4),
    ],
)
def test_node_and_rank_counts_are_parsed_from_the_command(line: str, nodes: int, ranks: int | None) -> None:
    Path("fsdp.yaml").write_text("num_machines: 4\nnum_processes: 32\n")
    words = shlex.split(line)
    settings = settings_from_command(words, {})

    assert (settings["nodes_per_replica"], settings.get("ranks_per_node")) == (str(nodes), ranks and str(ranks))
    command = [Path(settings["script"]).name, *settings["flags"]]
    assert command == [Path(words[0]).name, *words[1:]] or command == ["env", *words], "the command must run unchanged"


def test_accelerate_config_file_sets_node_and_rank_counts() -> None:
    Path("hf/accelerate").mkdir(parents=True)
    Path("hf/accelerate/default_config.yaml").write_text("num_machines: 2\nnum_processes: 16\n")
    Path("own.yaml").write_text("num_processes: 3\n")
    sizes = {
        "": ("2", "8"),
        "--num_processes 4": ("2", "2"),
        "--config_file own.yaml": ("1", "3"),
        "--cpu": ("1", None),
    }
    for flags, expected in sizes.items():
        settings = settings_from_command(["accelerate", "launch", *flags.split(), "train.py"], {"HF_HOME": "hf"})
        assert (settings["nodes_per_replica"], settings.get("ranks_per_node")) == expected, flags


@pytest.mark.parametrize(
    ("runner", "line", "expected"),
    [
        (("apptainer", "exec", "x.sif"), "torchrun train.py", "apptainer exec x.sif torchrun train.py"),
        (
            ("apptainer", "exec", "x.sif"),
            "singularity exec y.sif python train.py",
            "singularity exec y.sif python train.py",
        ),
        (
            ("srun", "--container-image=x"),
            "LR=1 torchrun train.py",
            "srun --container-image=x env LR=1 torchrun train.py",
        ),
        (("srun", "--container-image=x"), "srun python t.py", "srun --container-image=x python t.py"),
        ((), "apptainer exec --pwd /w x.sif torchrun only_in_the_image.py", ""),
    ],
)
def test_container_prefix_is_prepended_to_command_unless_command_already_has_one(
    runner: tuple[str, ...], line: str, expected: str
) -> None:
    """The command's programs exist only in the image."""
    Path("torchrun").unlink()
    settings = settings_from_command(line.split(), {}, runner)
    assert shlex.join([settings["script"], *settings["flags"]]) == (expected or line)


@pytest.mark.parametrize(
    ("line", "python"),
    [
        ("apptainer exec --nv x.sif torchrun train.py", "apptainer exec --nv x.sif python3"),
        ("apptainer exec x.sif python -m torch.distributed.run train.py", "apptainer exec x.sif python3"),
        ("apptainer exec x.sif ./run.sh", ""),
        ("torchrun train.py", ""),
    ],
)
def test_container_python_argv_is_built_only_for_containerized_torchrun_or_python_command(
    line: str, python: str
) -> None:
    assert shlex.join(container_python_argv(line.split())) == python


def test_torchrun_pet_variables_set_node_and_rank_counts() -> None:
    settings = settings_from_command(["torchrun", "train.py"], {"PET_NNODES": "2", "PET_NPROC_PER_NODE": "4"})
    assert (settings["nodes_per_replica"], settings["ranks_per_node"]) == ("2", "4")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("torchrun", "requires a script"),
        ("torchrun --nproc-per-node 8", "requires a script"),
        ("torchrun --nproc-per-node all train.py", "--nproc-per-node is all; expected a positive integer"),
        ("torchrun --nnodes=0 train.py", "--nnodes is 0; expected a positive integer"),
        ("torchrun --nnodes=8:6 train.py", "--nnodes is 8:6; put the smaller number first"),
        ("torchrun --nnodes=6: train.py", "--nnodes is empty; expected a positive integer"),
        (
            "torchrun --rdzv_id --nnodes=4 --nproc_per_node=8 train.py",
            "expected one argument; check for an empty shell variable",
        ),
        ("torchrun --nproc-per-node 8 trian.py", "script not found: 'trian.py'"),
        ("python3 trian.py", "script not found: 'trian.py'"),
        ("python3", "python requires a script"),
        ("accelerate launch --config_file none.yaml train.py", "cannot read accelerate's --config_file none.yaml"),
        ("sbatch job.sh", "sbatch would submit a separate job"),
        ("/nowhere/torchrun train.py", "program not found: /nowhere/torchrun"),
    ],
)
def test_invalid_training_command_gets_one_line_usage_error(line: str, message: str) -> None:
    with pytest.raises(UsageError) as error:
        settings_from_command(shlex.split(line), {})
    assert message in str(error.value)
    assert "\n" not in str(error.value)


def test_torchtitan_flags_are_not_parsed_as_a_command() -> None:
    assert settings_from_command(["--training.steps", "5"]) == {}


def test_guess_interpreter_prefers_shebang_then_python_next_to_program_then_path(programs: Path) -> None:
    program = programs / "torchrun"
    python = programs / "python3"
    program.write_text(f"#!{python}\nimport sys\n")
    assert guess_interpreter(program) == str(python)
    # If the path is too long for a shebang, pip and uv each write a different shell wrapper.
    program.write_text(f"#!/bin/sh\n'''exec' \"{python}\" \"$0\" \"$@\"\n' '''\n")
    assert guess_interpreter(program) == str(python)
    program.write_text(
        "#!/bin/sh\n'''exec' \"$(dirname -- \"$(realpath -- \"$0\")\")\"/'python' \"$0\" \"$@\"\n' '''\n"
    )
    assert guess_interpreter(program) == str(python), "the first one in PATH"
    (programs / "python").touch()
    assert guess_interpreter(program) == str(programs / "python"), "the interpreter next to the program is preferred"


def test_user_command_job_requests_one_gpu_per_rank_or_all_node_gpus_if_rank_count_is_unknown() -> None:
    def flags(line: str, **options: str) -> list[str]:
        return to_sbatch_flags(
            merge_layers(("command line", {**settings_from_command(shlex.split(line), {}), **options}))
        )

    assert {"--gpus-per-node=2", "--cpus-per-task=16", "--mem=128G"} < {*flags("torchrun --nproc-per-node 2 train.py")}
    assert "--gpus-per-node=8" in flags("torchrun --nproc-per-node 8 train.py")
    whole_node_flags = flags("python3 train.py")
    assert "--gpus-per-node=8" in whole_node_flags
    assert not [flag for flag in whole_node_flags if flag.startswith(("--mem", "--exclusive"))]
    assert "--gpus-per-node=1" in flags("python3 train.py", gpus_per_node="1")


def test_torchrun_command_without_nproc_per_node_gets_hints_to_use_all_gpus_or_request_one() -> None:
    message = "\n".join(gpu_usage_hints(["/env/bin/torchrun", "train.py"], 8, None))
    assert "--nproc-per-node gpu" in message
    assert "--gpus-per-node 1" in message
    assert not list(gpu_usage_hints(["torchrun", "--nproc-per-node", "2", "train.py"], 2, 2))
    assert not list(gpu_usage_hints(["torchrun", "--nproc_per_node=gpu", "train.py"], 8, None))


def test_user_command_does_not_inherit_torchtitan_flags_from_profile() -> None:
    """A profile's flags are meant for torchtitan."""
    profile = ("mine.yaml", {"flags": "--training.steps 5", "partition": "h100"})
    settings = merge_layers(
        profile, ("command line", {"python": "/env/bin/python", "script": "train.py", "flags": ["--lr", "1"]})
    )
    assert (settings.flags, settings.partition) == (["--lr", "1"], "h100")


def test_user_launcher_py_sets_pythonsafepath_for_slurm_tasks_but_not_for_user_command() -> None:
    """The tasks must import the launcher package, and the command must import the user's module."""
    settings = merge_layers(("command line", {"python": sys.executable, "script": "train.py"}))
    assert "PYTHONSAFEPATH" not in to_task_env(settings, {})
    Path("launcher.py").touch()
    task_env = to_task_env(settings, {})
    assert task_env["PYTHONSAFEPATH"] == "1"
    assert json.loads(task_env["TFT_SHELL"])["PYTHONSAFEPATH"] is None


def test_accelerate_config_that_is_not_a_yaml_mapping_is_rejected() -> None:
    Path("list.yaml").write_text("- num_machines\n")
    with pytest.raises(UsageError, match=r"list\.yaml must contain `key: value` pairs"):
        settings_from_command(["accelerate", "launch", "--config_file", "list.yaml", "train.py"], {})
