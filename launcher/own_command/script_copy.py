"""A copy of the shell script that a command runs. Whoever edits the file does not change a run that waits or trains, as
with sbatch."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from launcher.common.files import create_once, exists_in_listing
from launcher.own_command.command_parser import read_command_script, shell_index, uses_container
from launcher.own_command.shell_script import SHELLS, script_index
from launcher.run import RunDir

#: In a script that bash reads from its file, these are the same. In the copy, only the second one is the typed path.
BASH_SOURCE_PATTERN = re.compile(r"(\$\{?)BASH_SOURCE(?:\[0\])?(?![\w[])")
#: Variable of a shell that runs a copy.
COPY_MARKER_VARIABLE = "launched"


def rewrite_bash_source(text: str) -> str:
    return BASH_SOURCE_PATTERN.sub(r"\g<1>0", text)


def command_script_index(words: Sequence[str]) -> int:
    """Position of the script that a command runs."""
    begin = shell_index(words) or 0
    return begin + script_index(words[begin:])


def save_script_copy(run: RunDir, words: Sequence[str]) -> None:
    """Keep the script of a command with its run, if it has one. An image may have another file with its name."""
    if (
        (text := read_command_script(words))
        and not uses_container(words)
        and os.path.isfile(words[command_script_index(words)])
    ):
        create_once(run.script, rewrite_bash_source(text))


def with_script_copy(words: Sequence[str], copy: Path) -> list[str]:
    """The command with this copy of its script, if there is one. ``$0`` stays the path that was typed."""
    if not exists_in_listing(copy):
        return [*words]
    begin, at = shell_index(words) or 0, command_script_index(words)
    first = copy.read_text(errors="replace").partition("\n")[0]
    said = first.removeprefix("#!").split() if first.startswith("#!") else []
    shell = next((number for number, word in enumerate(said) if os.path.basename(word) in SHELLS), len(said))
    typed = words[begin:at] or said[shell : shell + 1] or ["sh"]
    run = f"{COPY_MARKER_VARIABLE}=1; . {shlex.quote(str(copy))}"
    return [*words[:begin], typed[0], *said[shell + 1 :], *typed[1:], "-c", run, *words[at:]]
