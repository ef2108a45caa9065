"""`submit -- bash job.sh`: the job script that people have, as `sbatch job.sh` takes it, and `launcher run` around what
it does.

Slurm reads its `#SBATCH` lines, and keeps a copy of it. One line is added before its first command: it starts this copy
again, as the command of `launcher run`.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import json
import os
import re
import shlex
import sys
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.common.files import create_once
from launcher.common.system import Echo, format_command
from launcher.jobs.submit import create_outputs_dir, next_step_hints, start_guardian
from launcher.own_command.command_parser import read_command_script, shell_index
from launcher.own_command.script_copy import COPY_MARKER_VARIABLE, command_script_index, rewrite_bash_source
from launcher.own_command.shell_script import MULTI_NODE_LAUNCH_PATTERN, SHELLS, ParsedFlags, script_index
from launcher.settings import SBATCH_FLAGS, Settings, without_job_variables
from launcher.slurm import Slurm

#: Options with which this kit starts the command on each node. Its own job script does that, as it does with an image.
GROUP_OPTIONS = {"replicas", "up_to", "nodes_per_replica", "spare_nodes", "ranks_per_node"}
#: The line that is added.
REEXEC_LINE_TEMPLATE = (
    '[ "${{{copy}:-}}" ] || if [ -x {program} ]; then exec {start}; '
    'else echo "the command runs without the launcher: this node has no {program}" >&2; fi\n'
)
#: A command that needs one of its kind on each node, and more than one node.
MULTI_NODE_PATTERN = re.compile(
    r"^[^#\n]*\b(?:torchrun|distributed\.(?:run|launch)|accelerate)\b[^#\n]*--(?:nnodes|num_machines)[ =](?!1\b)",
    re.MULTILINE,
)
FIRST_NODE_ONLY_WARNING = (
    "the script runs once, on the first of its {0} nodes, as with sbatch. To run it on each of them, add "
    "--nodes-per-replica {0} before the ` -- `"
)


def prepare_command(words: Sequence[str]) -> list[str]:
    """A command that can start by itself: with a file in place of what a shell would read, as in ``submit -- bash <
    job.sh``."""
    if words and re.match(r"\w+=", words[0]):  # as before a command of a shell
        return ["env", *words]
    is_shell = bool(words) and os.path.basename(words[0]) in SHELLS
    if not is_shell or words[script_index(words) :] or sys.stdin.isatty() or not (text := sys.stdin.read()):
        return [*words]
    with tempfile.NamedTemporaryFile("w", prefix="stdin-", suffix=".sh", delete=False) as file:
        file.write(text)
    atexit.register(os.unlink, file.name)
    return [*words, file.name]


def script_header(text: str) -> str:
    """Lines of a script up to its first command. sbatch reads those of them that begin with ``#SBATCH``."""
    lines = text.splitlines(keepends=True)
    return "".join(itertools.takewhile(lambda line: not line.strip() or line.startswith("#"), lines))


def read_sbatch_script(words: Sequence[str]) -> str:
    """Text of the job script that a command runs; empty: it has none with lines for sbatch."""
    text = read_command_script(words) if words else ""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        text = text or (Path(words[0]).read_text() if words and words[0].endswith(".py") else "")
    return text if sbatch_directives(text) else ""


def sbatch_directives(text: str) -> list[str]:
    """What a job script asks of sbatch, as words."""
    return shlex.split("\n".join(re.findall(r"(?m)^#SBATCH\s(.*)", script_header(text))), comments=True)


def runs_on_each_node(text: str, typed: Collection[str]) -> bool:
    """Whether this kit starts a job script on each of its nodes: somebody has said so, or its torchrun is for several
    nodes, and nothing in the script starts it on the others. Under sbatch alone, it would wait for them."""
    if GROUP_OPTIONS & {*typed}:
        return True
    wants_others = MULTI_NODE_PATTERN.search(text.replace("\\\n", " "))
    return bool(wants_others) and requested_node_count(text) > 1 and not MULTI_NODE_LAUNCH_PATTERN.search(text)


def requested_node_count(text: str) -> int:
    """For how many nodes the lines of a job script ask, as far as this kit can read them."""
    with contextlib.suppress(UsageError):
        return ParsedFlags.parse(sbatch_directives(text)).requested_resources()[0]
    return 1


def per_node_settings(text: str, typed: Collection[str]) -> dict[str, Any]:
    """Settings for a job script that this kit starts on each node. Slurm reads its lines there, too."""
    lines = sbatch_directives(text)
    asked = ParsedFlags.parse(lines).values
    if asked.get("array", asked.get("a", "0")) != "0":
        raise UsageError(
            "the script asks for an array, and this kit would start it on each node of one task only: write `srun` "
            "before its command, and leave out --nodes-per-replica and --replicas"
        )
    nodes = (
        {}
        if "nodes_per_replica" in typed
        else {"nodes_per_replica": str(ParsedFlags.parse(lines).requested_resources()[0])}
    )
    return {"lines": lines, **nodes}


def sbatch_flags_for(settings: Settings, names: Collection[str]) -> list[str]:
    """Flags of sbatch for these settings."""
    found = [f"{flag}={getattr(settings, name)}" for name, flag in SBATCH_FLAGS.items() if name in names]
    if {"gpus_per_node", "gpu_type"} & {*names}:
        found.append(f"--gpus-per-node={settings.gpu_type and f'{settings.gpu_type}:'}{settings.gpus_per_node}")
    return [*found, *(settings.sbatch_flags if "sbatch_flags" in names else [])]


def wrap_job_script(words: Sequence[str], text: str, settings: Settings, typed: Collection[str]) -> str:
    """The job script as sbatch gets it. Its own lines win over those of this kit and of a profile, and settings that
    are ``typed`` win over its lines."""
    of_profile = [name for name in (*SBATCH_FLAGS, "sbatch_flags") if name not in typed and getattr(settings, name)]
    name = os.path.basename(words[command_script_index(words)])
    usual = ["--requeue", "--open-mode=append", f"--job-name={name}", *sbatch_flags_for(settings, of_profile)]

    handed = {**settings.task_env({}), "TFT_OUTPUTS": str(settings.outputs.absolute())}
    program = [str(Path(sys.prefix, "bin", "launcher"))]
    program = program if os.path.exists(program[0]) else [sys.executable, "-m", "launcher"]
    start = shlex.join(["env", *(f"{name}={text}" for name, text in handed.items()), *program, "run", "--requeue"])

    copy, command = "", f"exec {shlex.join(words)}\n"
    begin = "#!/bin/bash\n"
    if shell_index(words) is not None:
        copy, command = ' --script "$0"', rewrite_bash_source(text[len(script_header(text)) :])
        begin = text[: text.index("\n") + 1] if text.startswith("#!") else begin
    line = REEXEC_LINE_TEMPLATE.format(
        copy=COPY_MARKER_VARIABLE, program=shlex.quote(program[0]), start=f"{start}{copy} -- {shlex.join(words)}"
    )
    return "".join(
        [begin, *(f"#SBATCH {flag}\n" for flag in usual), script_header(text).removeprefix(begin), line, command]
    )


def submit_job_script(
    words: Sequence[str], text: str, settings: Settings, typed: Collection[str], echo: Echo, *, dry_run: bool
) -> None:
    """Submit a job script. Its run exists at once, and has a guardian. Of an array, each task begins its own one.
    ``is_dry``: only print the command, and say whether Slurm would take it."""
    nodes = requested_node_count(text)
    if nodes > 1 and not MULTI_NODE_LAUNCH_PATTERN.search(text):
        print(FIRST_NODE_ONLY_WARNING.format(nodes), file=sys.stderr)
    outputs, slurm = create_outputs_dir(settings), Slurm()
    chosen, script = sbatch_flags_for(settings, typed), wrap_job_script(words, text, settings, typed)
    at = command_script_index(words)
    folder, name = os.path.split(os.path.abspath(words[at]))
    place = folder if os.access(folder, os.W_OK) else None  # scripts ask Slurm for it
    with tempfile.NamedTemporaryFile("w", dir=place, prefix=f".{name}.") as file:
        file.write(script)
        file.flush()
        try:
            number = slurm.submit_user_script(chosen + dry_run * ["--test-only"], [file.name, *words[at + 1 :]])
        except (KitError, OSError) as error:
            if not dry_run:
                raise
            print(error, file=sys.stderr)
    if dry_run:
        echo(f"{shlex.join(['sbatch', *chosen])} <<'END_OF_JOB_SCRIPT'\n{script}END_OF_JOB_SCRIPT")
        return

    with contextlib.suppress(KitError):
        if any(task.task is not None for task in slurm.jobs(number)):
            echo(f"array {number}: each task is a run, such as tft-{number}_0. `{LAUNCHER} list` shows them")
            return
    run = outputs.run_for_array(number)
    run.groups.mkdir(parents=True, exist_ok=True)
    create_once(run.command_file, json.dumps({"words": [*words]}))
    start_guardian(run, {**settings.variables, **without_job_variables(os.environ)}, echo)
    for line in next_step_hints(run, format_command(words[0], words[1:])):
        echo(line)
