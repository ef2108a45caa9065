"""Translate the words after `launcher run` that only a shell can execute, such as ``NAME=value`` and ``eval``."""

from __future__ import annotations

import contextlib
import itertools
import re
import shutil
from collections.abc import Mapping, Sequence

#: Builtins and keywords of bash that run their arguments as a command.
BUILTINS = ("eval", "exec", "command", "time", "source", ".")
#: The script that bash runs for ``eval``.
EVAL_SCRIPT = 'eval "$@"'


def executable_argv(words: Sequence[str], env: Mapping[str, str]) -> list[str]:
    """Return ``words`` in a form that `os.execvp` can run, even if they rely on shell features."""
    assignments = list(itertools.takewhile(lambda word: re.match(r"[A-Za-z_]\w*=", word), words))
    command = list(words[len(assignments) :])
    if command and _needs_shell(command[0], env):
        command = ["bash", "-c", f'{command[0]} "$@"' if command[0] in BUILTINS else '"$0" "$@"', *command]
    return ["env", *assignments, *command] if assignments else command


def _needs_shell(name: str, env: Mapping[str, str]) -> bool:
    path = shutil.which(name, path=env.get("PATH"))
    if path is None:
        return name in BUILTINS or f"BASH_FUNC_{name}%%" in env
    with contextlib.suppress(OSError), open(path, "rb") as file:
        start = file.read(80)
        return not start.startswith(b"#!") and b"\0" not in start
    return False
