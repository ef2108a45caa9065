"""Repair the virtual environment of a clone that was renamed, moved or copied. Called by `make setup`.

A virtual environment contains its own path in many files. This module rewrites those paths, using only the standard
library::

    .env/bin/python -m launcher.tools.moved
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

#: A shebang that works for any interpreter path. The kernel does not accept a path with spaces in a plain one.
SHEBANG_TEMPLATE = "#!/bin/sh\n'''exec' \"{}\" \"$0\" \"$@\"\n' '''"


def old_path(environment: Path) -> Path:
    """Return the path that is stored in the environment's activate script."""
    # The script that uv writes exits if its own path is $0.
    command = ["bash", "-c", 'source "$1" && echo "$VIRTUAL_ENV"', "bash", str(environment / "bin/activate")]
    return Path(subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip())


def files_to_rewrite(environment: Path) -> Iterator[Path]:
    """Yield the environment's files that may contain its path or the clone's path."""
    yield environment / "pyvenv.cfg"
    yield from (environment / "bin").iterdir()
    for packages in environment.glob("lib/python*/site-packages"):
        yield from packages.glob("*.pth")
        yield from packages.glob("__editable__*")
        yield from packages.glob("*.dist-info/direct_url.json")


def relocate_environment(environment: Path) -> bool:
    """Rewrite the environment's old paths, and return False if it has not moved."""
    old = old_path(environment)
    if old.exists() and old.samefile(environment):
        return False

    for file in files_to_rewrite(environment):
        if file.is_symlink() or not file.is_file():
            continue
        try:
            text = file.read_text(encoding="utf-8")
        except ValueError:  # A binary file.
            continue
        new = with_new_path(text, old, environment, is_activation=file.name.startswith("activate"))
        if new != text:
            file.write_text(new, encoding="utf-8")
    return True


def with_new_path(text: str, old: Path, environment: Path, *, is_activation: bool) -> str:
    """Replace the clone's old path with its new path, which may contain spaces.

    These paths are the parents of ``old`` and ``environment``, the virtual environment's old and new location.
    """
    shebang = re.compile(rf"\A#!{re.escape(str(old))}/bin/(\S+)$", re.MULTILINE)
    text = shebang.sub(lambda match: SHEBANG_TEMPLATE.format(environment / "bin" / match[1]), text)
    if is_activation:
        unquoted = re.compile(rf"(?<=[= ]){re.escape(str(old))}(?=$|\))", re.MULTILINE)
        text = unquoted.sub(lambda match: shlex.quote(str(environment)), text)
    clone = re.compile(rf"{re.escape(str(old.parent))}(?=$|[/\s\"'])", re.MULTILINE)
    return clone.sub(lambda match: str(environment.parent), text)


if __name__ == "__main__" and relocate_environment(Path(sys.prefix)):
    print("This clone was moved, so the paths in its environment were updated.")
