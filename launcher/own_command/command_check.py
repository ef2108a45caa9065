"""What must be right before a command or a script of the user's own starts."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from launcher.common.errors import UsageError
from launcher.common.run_kind import RunKind
from launcher.own_command import command_parser, torchtitan_command
from launcher.preflight.checks import PreflightResult
from launcher.preflight.packages import check_packages, check_user_python, inspect_image
from launcher.settings import Settings

#: An srun that says how many tasks or nodes it wants.
SIZED_SRUN_PATTERN = re.compile(r"(?m)^[^#\n]*\bsrun\b[^#\n]* (?:--ntasks|--nodes|-[nN])")


def check_script(settings: Settings) -> PreflightResult:
    """Check a training script of the user's own."""
    words = [settings.script, *settings.flags]
    warnings = torchtitan_command.check_torchtitan_command(settings)
    lines = []
    if settings.command and command_parser.uses_container(words):
        python = command_parser.container_python_argv(words)
        lines = [inspect_image(python)] if python else []
    elif settings.kind.has_own_environment and not settings.container:
        lines = [check_user_python(settings.python, is_guess=settings.command)]
    else:
        check_packages(settings)
    if not settings.command and not settings.script.startswith("-m ") and not Path(settings.script).is_file():
        where = f"{settings.script!r} in {Path.cwd()}"
        raise UsageError(f"there is no script {where}: give its path from this folder")
    if settings.command:
        lines += command_parser.gpu_usage_hints(words, settings.requested_gpus, settings.ranks_per_node)
        lines += _check_node_counts(settings)
    # Flags in a profile may be meant for torchtitan, and would end the script.
    if settings.flags and settings.kind is RunKind.SCRIPT:
        lines.append(f"{settings.script} gets the flags {shlex.join(settings.flags)}")
    return PreflightResult(method=settings.method or "hsdp", messages=(*lines, *warnings))


def _check_node_counts(settings: Settings) -> Iterator[str]:
    """What a person should know who has typed two numbers of nodes."""
    fewest = settings.min_nodes
    most = settings.nodes_per_replica
    if most == 1 and SIZED_SRUN_PATTERN.search(command_parser.read_command_script([settings.script, *settings.flags])):
        yield "the job has one node, and its script calls srun: for two, add --nodes-per-replica 2 before the ` -- `"
    if fewest < most and settings.hooks == "off":
        raise UsageError(f"{fewest} to {most} nodes need the hooks: type one number of nodes, or leave --hooks off out")
    if fewest < most:
        yield (
            f"it trains on {fewest} to {most} nodes, as many as are free when it starts. With fewer ranks, a step has "
            "fewer samples, unless the script divides its batch by WORLD_SIZE"
        )
    elif 0 < settings.fewest_nodes < most:
        yield f"each replica group has {most} nodes: those that train together need the same number of ranks"
