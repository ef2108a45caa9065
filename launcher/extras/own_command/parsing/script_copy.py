"""Copy a command's shell script so that, as with sbatch, later edits do not affect a pending or running job."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from launcher.common.files import create_once, exists_in_listing
from launcher.extras.own_command.parsing.command_parser import read_command_script, shell_index, uses_container
from launcher.extras.own_command.parsing.shell_script import SHELLS, script_index
from launcher.run.directory import RunDir

#: Matches ``$BASH_SOURCE``, which normally equals ``$0``. In the sourced copy, only ``$0`` holds the original path.
BASH_SOURCE_PATTERN = re.compile(r"(\$\{?)BASH_SOURCE(?:\[0\])?(?![\w[])")
#: Shell variable that is set while the copy runs.
COPY_MARKER_VARIABLE = "launched"


def rewrite_bash_source(text: str) -> str:
    """Replace ``$BASH_SOURCE`` with ``$0``, so that the copy sees the original path."""
    return BASH_SOURCE_PATTERN.sub(r"\g<1>0", text)


def command_script_index(words: Sequence[str]) -> int:
    """Return the `script_index` in a possibly wrapped command."""
    shell_position = shell_index(words) or 0
    return shell_position + script_index(words[shell_position:])


def save_script_copy(run: RunDir, words: Sequence[str]) -> None:
    """Copy the command's shell script into the run, unless it runs in a container.

    In a container, the same path may refer to a different file.
    """
    if (
        (text := read_command_script(words))
        and not uses_container(words)
        and os.path.isfile(words[command_script_index(words)])
    ):
        create_once(run.script, rewrite_bash_source(text), mode=0o600)


def with_script_copy(words: Sequence[str], copy: Path) -> list[str]:
    """Rewrite the command to source ``copy``, if it exists, instead of its script.

    ``$0`` remains the original path.
    """
    if not exists_in_listing(copy):
        return list(words)
    shell_position, script_position = shell_index(words) or 0, command_script_index(words)
    first_line = copy.read_text(errors="replace").partition("\n")[0]
    shebang = first_line.removeprefix("#!").split() if first_line.startswith("#!") else []
    shell = next((index for index, word in enumerate(shebang) if os.path.basename(word) in SHELLS), len(shebang))
    shell_argv = words[shell_position:script_position] or shebang[shell : shell + 1] or ["sh"]
    source_command = f"{COPY_MARKER_VARIABLE}=1; . {shlex.quote(str(copy))}"
    return [
        *words[:shell_position],
        shell_argv[0],
        *shebang[shell + 1 :],
        *shell_argv[1:],
        "-c",
        source_command,
        *words[script_position:],
    ]
