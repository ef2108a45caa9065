"""Remove flags from a job script that conflict with the flags of a submission.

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
    """Return the names of the launcher's default sbatch flags that ``flags`` or ``SBATCH_`` variables rule out.

    sbatch would reject these flags, or let them override the user's variable.
    """
    given = {flag.partition("=")[0] for flag in flags}
    given |= {NODE_RANGE_FLAG for flag in flags if re.match(r"--nodes=\d+-", flag)}
    given |= {
        f"--{name[7:].lower().replace('_', '-')}" for name, text in env.items() if name.startswith("SBATCH_") and text
    }
    return {name for name, others in CONFLICTING_FLAGS.items() if others & given}


def without_flags(flags: Sequence[str], names: Collection[str]) -> list[str]:
    """Return ``flags`` without those in ``names``. Values must be attached, as in ``--name=value``."""
    return [flag for flag in flags if flag.partition("=")[0] not in names]


def directive_pattern(names: Collection[str]) -> str:
    """Return a regex that matches the ``#SBATCH --name[=value]`` lines of the flags in ``names``.

    The expression is valid in both Python and sed. If ``names`` is empty, the expression is empty and matches every
    line.
    """
    return "|".join(f"^#SBATCH {name}(=|$)" for name in sorted(names))


@contextlib.contextmanager
def script_without_flags(path: str, folder: str | None, names: Collection[str]) -> Iterator[str]:
    """Yield the path of a temporary copy of a job script that omits the ``#SBATCH`` lines of the flags in ``names``.

    If ``names`` is empty, ``path`` itself is yielded. Otherwise, a relative ``path`` is resolved against ``folder`` to
    read the script.
    """
    if not names:
        yield path
        return

    lines = Path(folder or "", path).read_text(encoding="utf-8").splitlines(keepends=True)
    with tempfile.TemporaryDirectory(prefix="tft-job-") as temp_dir:
        copy = Path(temp_dir, *Path(path).parts[-2:])  # Slurm shows this name, which is used to find runs.
        copy.parent.mkdir(exist_ok=True)
        copy.write_text(
            "".join(line for line in lines if not re.search(directive_pattern(names), line)), encoding="utf-8"
        )
        yield str(copy)
