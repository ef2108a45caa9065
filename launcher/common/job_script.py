"""The job script that sbatch gets. Its lines are for people who submit it by hand; flags win over them, but for those
that sbatch does not take beside each other."""

from __future__ import annotations

import contextlib
import re
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

#: Stands for a flag with two numbers, such as ``--nodes=6-8``. Slurm gives the job no more than six if it has a number
#: of tasks.
NODE_RANGE_FLAG = "--nodes=FEWEST-MOST"
#: Flags that a job script or this kit gives, and what excludes each of them.
CONFLICTING_FLAGS = {
    "--mem": {"--mem-per-cpu", "--mem-per-gpu"},
    "--exclusive": {"--oversubscribe"},
    "--ntasks-per-node": {"--ntasks-per-gpu", NODE_RANGE_FLAG},
}


def conflicting_flags(flags: Sequence[str], env: Mapping[str, str]) -> set[str]:
    """Names of flags that sbatch would refuse beside these, or that would win over a variable of the shell."""
    given = {flag.partition("=")[0] for flag in flags}
    given |= {NODE_RANGE_FLAG for flag in flags if re.match(r"--nodes=\d+-", flag)}
    given |= {
        f"--{name[7:].lower().replace('_', '-')}" for name, text in env.items() if name.startswith("SBATCH_") and text
    }
    return {name for name, others in CONFLICTING_FLAGS.items() if others & given}


def without_flags(flags: Sequence[str], names: Collection[str]) -> list[str]:
    """Flags as this kit writes them (``--name=value``), but for these."""
    return [flag for flag in flags if flag.partition("=")[0] not in names]


def directive_pattern(names: Collection[str]) -> str:
    """Finds the lines of a job script that give these flags, for Python and for sed."""
    return "|".join(f"^#SBATCH {name}(=|$)" for name in sorted(names))


@contextlib.contextmanager
def script_without_flags(path: str, folder: str | None, names: Collection[str]) -> Iterator[str]:
    """The job script at ``path``, seen from ``folder``. If it gives one of these flags: a copy that does not."""
    if not names:
        yield path
        return

    lines = Path(folder or "", path).read_text(encoding="utf-8").splitlines(keepends=True)
    with tempfile.TemporaryDirectory(prefix="tft-job-") as place:
        copy = Path(place, *Path(path).parts[-2:])  # Slurm shows this name, by which runs are found
        copy.parent.mkdir(exist_ok=True)
        copy.write_text(
            "".join(line for line in lines if not re.search(directive_pattern(names), line)), encoding="utf-8"
        )
        yield str(copy)
