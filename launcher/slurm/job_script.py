"""Prepare a job script for a submission: remove the flags that conflict with it, and put its tag in the path.

The ``#SBATCH`` directives in the job scripts are defaults for users who run sbatch by hand. Command-line flags override
them, but sbatch rejects mutually exclusive flags, so those directives must be removed.
"""

from __future__ import annotations

import contextlib
import re
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

#: Placeholder for a node range, such as ``--nodes=6-8``. If the job also sets a task count, Slurm allocates only the
#: minimum number of nodes.
NODE_RANGE_FLAG = "--nodes=FEWEST-MOST"
#: Maps each flag that a job script or the launcher sets to the flags that conflict with it.
CONFLICTING_FLAGS = {
    "--mem": {"--mem-per-cpu", "--mem-per-gpu"},
    "--exclusive": {"--oversubscribe"},
    "--ntasks-per-node": {"--ntasks-per-gpu", NODE_RANGE_FLAG},
}


def conflicting_flags(flags: Sequence[str], env: Mapping[str, str]) -> set[str]:
    """Return the default sbatch flags that ``flags`` or ``SBATCH_`` variables rule out.

    sbatch would reject these flags, or let them override the user's variable.
    """
    given = {flag.partition("=")[0] for flag in flags}
    given |= {NODE_RANGE_FLAG for flag in flags if re.match(r"--nodes=\d+-", flag)}
    given |= {flag_of_variable(name) for name, text in env.items() if name.startswith("SBATCH_") and text}
    return {name for name, others in CONFLICTING_FLAGS.items() if others & given}


def flag_of_variable(name: str) -> str:
    return f"--{name.removeprefix('SBATCH_').lower().replace('_', '-')}"


def without_flags(flags: Sequence[str], names: Collection[str]) -> list[str]:
    """Return ``flags`` without those in ``names``. Values must be attached, as in ``--name=value``."""
    return [flag for flag in flags if flag.partition("=")[0] not in names]


def directive_pattern(names: Collection[str]) -> str:
    """Return a regex that matches the ``#SBATCH --name[=value]`` lines of the flags in ``names``.

    The expression is valid in both Python and sed. If ``names`` is empty, the expression is empty and matches every
    line.
    """
    return "|".join(f"^#SBATCH {name}(=|$)" for name in sorted(names))


def without_directives(text: str, names: Collection[str]) -> str:
    """Remove the ``#SBATCH`` lines of ``names``, which must not be empty."""
    return "".join(line for line in text.splitlines(keepends=True) if not re.search(directive_pattern(names), line))


def path_in(directory: Path, script: str) -> Path:
    """Return the path for a copy of ``script`` in ``directory``, and create its parent.

    The path keeps the script's name and parent directory. Slurm shows them, and they are used to find runs.
    """
    path = Path(directory, *[part for part in Path(script).parts if part not in ("/", "..")][-2:])
    path.parent.mkdir(exist_ok=True)
    return path


@contextlib.contextmanager
def script_without_flags(path: str, folder: str | None, names: Collection[str], prefix: str = "") -> Iterator[str]:
    """Yield the path of a job script without the ``#SBATCH`` lines of ``names``.

    ``prefix`` starts the name of its temporary directory.
    """
    if not names and not prefix:
        yield path
        return

    source = Path(folder or "", path).absolute()
    with tempfile.TemporaryDirectory(prefix=prefix or "tft-job-") as directory:
        copy = path_in(Path(directory), path)
        if names:
            copy.write_text(without_directives(source.read_text(encoding="utf-8"), names), encoding="utf-8")
        else:
            copy.symlink_to(source)
        yield str(copy)
