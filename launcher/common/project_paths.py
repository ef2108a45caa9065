"""Where the clone is, and the files of the kit: configurations, cluster profiles, job scripts and examples.

A file in the current folder wins. What is not there comes from the package, so that a run can be submitted from any
folder. (In a clone, `launcher/packaged` has links to the files in its root. A wheel has the files themselves.)
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from launcher.common.errors import LAUNCHER, UsageError

PACKAGED_DIR = Path(__file__).parents[1] / "packaged"
#: Job script of the groups that torchtitan trains, and of those that a script of the user's own trains.
TORCHTITAN_JOB, SCRIPT_JOB = "llama3.1-8b-pretraining-torchft.sh", "slurm/replica-group.sbatch"
#: Where Slurm opens the logs of tasks, from the root of the repository.
SLURM_LOGS = Path("outputs/torchft/.slurm")
#: What `launcher init` writes.
DEFAULT_INIT_FILES = ("configs", "slurm", TORCHTITAN_JOB, "llama3.1-8b-pretraining.sh")
#: Functions of the job scripts, which they read when they start.
COMMON_SCRIPT = "slurm/common.sh"


def clone_root() -> Path:
    """The root of the clone in which this folder is. Outside of a clone, this folder."""
    here = Path.cwd()
    return next((folder for folder in (here, *here.parents) if (folder / TORCHTITAN_JOB).is_file()), here)


def default_outputs() -> Path:
    """Where runs write if nobody says anything else. Commands may be typed in any folder of the clone."""
    with contextlib.suppress(OSError):  # this folder was deleted
        if (root := clone_root()) != Path.cwd():
            return root / "outputs"
    return Path("outputs")


def find_file(path: str | Path) -> Path:
    """The file of that name: in the current folder, else in the package. If it is in neither, the path as it is."""
    packaged = PACKAGED_DIR / path
    return packaged if not Path(path).exists() and packaged.is_file() else Path(path)


def is_clone() -> bool:
    """Whether this code is that of a clone, and not that of a package."""
    return (PACKAGED_DIR / "configs").is_symlink()


def list_files(folder: str, pattern: str) -> list[str]:
    """Names of the files in a folder, here and in the package."""
    return sorted({path.name for place in (Path(folder), PACKAGED_DIR / folder) for path in place.glob(pattern)})


def lighthouse_job_command() -> str:
    """Command that starts the lighthouse as a job, for messages."""
    script = "slurm/lighthouse.sbatch"
    return f"sbatch {script}" if Path(script).is_file() else f"{LAUNCHER} init && sbatch {script}"


def scripts_root() -> str:
    """Folder in which the job scripts find `COMMON_SCRIPT`; empty: where they were submitted."""
    return "" if Path(COMMON_SCRIPT).is_file() else str(PACKAGED_DIR)


def shadowing_module() -> str:
    """A module in this folder that has the name of the launcher, and is another one; empty: there is none.
    ``python -m launcher`` would run it."""
    package = Path("launcher/__init__.py")
    if package.is_file() and not package.with_name("task.py").is_file():
        return str(package.parent.absolute())

    module = Path("launcher.py")
    return str(module.absolute()) if module.is_file() and not package.is_file() else ""


def copy_packaged_files(names: Sequence[str]) -> Iterator[str]:
    """Write files of the package, or folders with all their files, to the current folder. Those that are there already
    stay as they are. Yields the names of the files that are written."""
    for name in names:
        place = PACKAGED_DIR / name
        if not place.exists():
            known = ", ".join(sorted(path.name for path in PACKAGED_DIR.iterdir()))
            raise UsageError(f"the package has no file {name}: choose one of {known}, or a file in these folders")

        sources = sorted(place.rglob("*")) if place.is_dir() else [place]
        for source in sources:
            target = source.relative_to(PACKAGED_DIR)
            if source.is_file() and source.suffix != ".pyc" and not target.exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(source, target)
                yield str(target)
