"""``submit … -- COMMAND``: a command of the user's own. Each node runs it as typed; here is read what Slurm must know
of it."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from launcher.common.errors import UsageError
from launcher.own_command.shell_script import BOOLEAN_FLAGS, ParsedFlags, parse_positive_int, read_script_text

#: What a person may type.
EXAMPLE_COMMAND = "torchrun --nproc-per-node 8 train.py"
#: What torchrun starts one rank for each of, where its number has this name.
PER_DEVICE_NPROC_VALUES = ("gpu", "auto", "cpu", "xpu")
#: Programs that run another one. All other programs may have flags of any name.
WRAPPER_PROGRAMS = (
    *("env", "nice", "ionice", "numactl", "taskset", "time", "timeout", "nohup", "stdbuf", "setsid"),
    *("uv", "uvx", "poetry", "pipenv", "pdm", "hatch", "pixi", "conda", "mamba", "micromamba"),
    *("apptainer", "singularity", "srun"),
)
#: Programs that submit a job of their own.
SUBMIT_PROGRAMS = ("sbatch", "salloc")
#: Programs that run a command in an image, and the flag with which srun does so. The nodes have them, and this machine
#: may not.
APPTAINER_PROGRAMS, PYXIS_IMAGE_FLAG = ("apptainer", "singularity"), "--container-image"
#: Programs that reach the other nodes themselves.
MULTI_NODE_LAUNCHERS = ("srun", "mpirun", "mpiexec")
#: Flags that have a command run in another folder of its image.
WORKDIR_FLAGS = ("--pwd", "--cwd", "--container-workdir")


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandSize:
    """What a command needs."""

    nodes: int = 1
    fewest_nodes: int = 0
    """With which it trains if no more are there; 0: with all of them only."""
    ranks: int | None = None
    """On each node; None: the command does not say it."""
    script: str = ""
    """File that Python runs; empty: it is not known."""


def settings_from_command(
    words: Sequence[str], env: Mapping[str, str] = os.environ, runner: Sequence[str] = ()
) -> dict[str, Any]:
    """Settings that a command stands for; none if these are flags of torchtitan. ``runner``: words that run a command
    in the image of the run."""
    if not words or words[0].startswith("-"):
        return {}
    if re.match(r"\w+=", words[0]):  # as before a command of a shell
        words = ["env", *words]
    if runner and not uses_container(words):
        words = _wrap_in_container(words, runner)
    name = Path(words[0]).name
    if name in SUBMIT_PROGRAMS:
        raise UsageError(
            f"{name} submits a job of its own: end the line with `-- bash job.sh`, or with `-- {EXAMPLE_COMMAND}`"
        )
    is_in_image = uses_container(words)
    program = words[0] if is_in_image else shutil.which(words[0])
    if program is None:
        raise UsageError(f"there is no program {words[0]}: {_missing_program_hint(words[0])}")

    size = parse_command_size(words, env)
    is_of_image = is_in_image and (os.path.isabs(size.script) or any(word.startswith(WORKDIR_FLAGS) for word in words))
    if size.script and not is_of_image and not Path(size.script).is_file():
        raise UsageError(f"there is no script {size.script!r} in {Path.cwd()}: give its path from this folder")
    return {
        "command": "1",
        "python": "python3" if is_in_image else guess_interpreter(Path(program).absolute()),
        "script": program if is_in_image else str(Path(program).absolute()),
        "flags": list(words[1:]),
        "replicas": "",  # only if somebody says how many
        "nodes_per_replica": str(size.nodes),
        "fewest_nodes": str(size.fewest_nodes),
        **({"ranks_per_node": str(size.ranks)} if size.ranks else {}),
    }


def _missing_program_hint(typed: str) -> str:
    if " " in typed:
        return f"leave out the quotes, and type `-- {typed}`"
    if Path(typed).is_file():
        return f"type `chmod +x {typed}`, or the program that runs it, such as `-- bash {typed}`"
    return "activate its environment, or give its path"


def _wrap_in_container(words: Sequence[str], runner: Sequence[str]) -> list[str]:
    """The command in the image of the run."""
    program = os.path.basename(words[0])
    if program == runner[0]:  # srun takes the image as a flag
        return [*runner, *words[1:]]
    if program in MULTI_NODE_LAUNCHERS:
        raise UsageError(
            f"{program} would run in the image, and is not there: type `{program} … {shlex.join(runner)} …`"
        )
    return [*runner, *words]


def uses_container(words: Sequence[str]) -> bool:
    """Whether a command runs another one in an image."""
    return any(os.path.basename(word) in APPTAINER_PROGRAMS or word.startswith(PYXIS_IMAGE_FLAG) for word in words)


def rank_launcher_index(words: Sequence[str]) -> int | None:
    """Position of the program that starts the ranks of one node; None: there is none, as in ``srun python
    train.py``."""
    for number, word in enumerate(words):
        name = os.path.basename(word)
        rest = words[number + 1 : number + 3]
        is_module = rest in (["-m", "torch.distributed.run"], ["-m", "torch.distributed.launch"])
        if name == "torchrun" or (name == "accelerate" and rest[:1] == ["launch"]) or (is_python(name) and is_module):
            return number
    return None


def is_python(program: str) -> bool:
    return bool(re.fullmatch(r"python[\d.]*", os.path.basename(program)))


def container_python_argv(words: Sequence[str]) -> list[str]:
    """Words that run the Python of the image in which a command trains; none: it trains in none, or nobody knows
    where."""
    at = next((number for number, word in enumerate(words) if is_python(word)), rank_launcher_index(words))
    return [*words[:at], "python3"] if at and uses_container(words[:at]) else []


def parse_command_size(words: Sequence[str], env: Mapping[str, str]) -> CommandSize:
    """What the program needs that starts the ranks. Others may run it, such as ``uv run torchrun …``."""
    is_run_by_others = os.path.basename(words[0]) in WRAPPER_PROGRAMS
    for number, word in enumerate(words if is_run_by_others else words[:1]):
        rest = words[number + 1 :]
        if words[number - 1 : number] in (["--python"], ["-p"]):  # of uv: the environment
            continue
        name = os.path.basename(word)
        if name == "torchrun":
            return _parse_torchrun_size(rest, env)
        if name == "accelerate" and rest[:1] == ["launch"]:
            return _parse_accelerate_size(rest[1:], env)
        if name == "srun":
            size, at = _parse_srun_size(rest), rank_launcher_index(rest)
            return (
                size
                if at is None
                else replace(found := parse_command_size(rest[at:], env), nodes=max(found.nodes, size.nodes))
            )
        if name == "deepspeed":
            flags = ParsedFlags.parse(rest)
            return CommandSize(nodes=flags.number("num-nodes") or 1, ranks=flags.number("num-gpus") or None)
        if is_python(name):
            return _parse_python_size(rest, env)
    at = rank_launcher_index(words) or 0  # behind a profiler, for example; but it may be the value of a flag
    if at and not re.fullmatch(r"--?\w[^=]*", words[at - 1]):
        return parse_command_size(words[at:], env)
    return CommandSize()


def shell_index(words: Sequence[str]) -> int | None:
    """Position of the shell that runs a script, or of the script itself; None: the command runs none."""
    is_run_by_others = os.path.basename(words[0]) in WRAPPER_PROGRAMS
    places = range(1, len(words[: rank_launcher_index(words)])) if is_run_by_others else [0]
    return next((number for number in places if read_script_text(words[number:])), None)


def read_command_script(words: Sequence[str]) -> str:
    """Text of the shell script that a command runs; empty: it runs none."""
    at = shell_index(words)
    return "" if at is None else read_script_text(words[at:])


def _parse_torchrun_size(words: Sequence[str], env: Mapping[str, str]) -> CommandSize:
    flags = ParsedFlags.parse(words)
    if empty := [name for name, text in flags.values.items() if not text and name not in BOOLEAN_FLAGS]:
        raise UsageError(f"torchrun's --{empty[0]}: expected one argument. Is a variable empty here?")
    if not flags.program:
        raise UsageError(f"torchrun gets no script: end the line with `-- {EXAMPLE_COMMAND}`")

    def said(name: str) -> str:  # torchrun takes the begin of a name, too, and variables
        found = (text for short, text in flags.values.items() if name.startswith(short))
        return next(found, env.get(f"PET_{name.replace('-', '_').upper()}", ""))

    fewest, _, most = (said("nnodes") or "1").rpartition(":")
    nodes = parse_positive_int(most, "torchrun's --nnodes")
    fewest_nodes = parse_positive_int(fewest, "torchrun's --nnodes") if fewest else 0
    if fewest_nodes > nodes:
        raise UsageError(f"torchrun's --nnodes is {fewest}:{most}: write the smaller number first")
    ranks = said("nproc-per-node")
    return CommandSize(
        nodes=nodes,
        fewest_nodes=fewest_nodes,
        ranks=None
        if ranks in ("", *PER_DEVICE_NPROC_VALUES)
        else parse_positive_int(ranks, "torchrun's --nproc-per-node"),
        script="" if {"m", "module", "no-python"} & {*flags.values} else flags.program[0],
    )


def _parse_accelerate_size(words: Sequence[str], env: Mapping[str, str]) -> CommandSize:
    flags = ParsedFlags.parse(words).values
    file: dict[str, Any] = {}
    cache = env.get("HF_HOME") or f"{env.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    usual = Path(cache, "accelerate/default_config.yaml").expanduser()  # of `accelerate config`
    if path := flags.get("config-file") or (usual if usual.is_file() and "cpu" not in flags else None):
        try:
            file = yaml.safe_load(Path(path).read_text()) or {}
        except (OSError, ValueError, yaml.YAMLError) as error:
            raise UsageError(f"accelerate's --config_file {path} cannot be read: {error}") from error

    nodes = parse_positive_int(
        flags.get("num-machines") or str(file.get("num_machines", 1)), "accelerate's --num_machines"
    )
    ranks = flags.get("num-processes") or file.get("num_processes")
    return CommandSize(
        nodes=nodes, ranks=parse_positive_int(str(ranks), "accelerate's --num_processes") // nodes if ranks else None
    )


def _parse_srun_size(words: Sequence[str]) -> CommandSize:
    nodes, tasks, gpus = ParsedFlags.parse(words).requested_resources()
    return CommandSize(nodes=nodes, ranks=tasks or gpus or None)


def _parse_python_size(words: Sequence[str], env: Mapping[str, str]) -> CommandSize:
    rest = [*words]
    while rest and rest[0].startswith("-") and rest[0] not in ("-m", "-c", "-"):
        has_value = rest.pop(0) in ("-W", "-X")
        del rest[: int(has_value)]
    if rank_launcher_index(["python", *rest]) == 0:
        return _parse_torchrun_size(rest[2:], env)
    if rest[:1] in (["-m"], ["-c"], ["-"]):
        return CommandSize()
    if not rest:
        raise UsageError(f"python gets no script: end the line with a command such as `-- {EXAMPLE_COMMAND}`")
    return CommandSize(script=rest[0])


def guess_interpreter(program: Path) -> str:
    """The Python that probably trains: checks ask it for its torch."""
    if is_python(program.name):
        return str(program)
    with program.open("rb") as file:
        begin = file.read(1000).decode(errors="replace")
    found = re.match(r"#!(/\S*python\S*)\s", begin) or re.match(
        r"#!/bin/sh\s+'''exec' [\"']?(/.+?)[\"']? \"\$0\"", begin
    )
    if found and Path(found[1]).is_file():
        return found[1]
    beside = program.with_name("python")
    return str(beside if beside.is_file() else shutil.which("python3") or program)


def gpu_usage_hints(words: Sequence[str], gpus: int, ranks: int | None) -> Iterator[str]:
    """What a person should know who has typed this. The job takes so many GPUs on each node, and ``ranks`` is what the
    command says."""
    has_each = re.search(rf"--nproc[-_]per[-_]node[ =]({'|'.join(PER_DEVICE_NPROC_VALUES)})\b", " ".join(words))
    if ranks or has_each or gpus < 2:
        return
    if any(os.path.basename(word) == "torchrun" for word in words):
        yield "torchrun starts one rank on each node, as it is typed: add --nproc-per-node gpu for one on each GPU"
    yield (
        f"the job takes whole nodes, with {gpus} GPUs each: add --gpus-per-node 1 before the command to take one "
        "GPU of a node"
    )
