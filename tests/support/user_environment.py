"""Create a user's virtual environment, which has torch but not the launcher."""

from __future__ import annotations

import importlib.metadata
import subprocess
import sys
import sysconfig
from pathlib import Path

from packaging.requirements import Requirement

#: The console script that pip generates.
TORCHRUN = "#!{python}\nimport sys\nfrom torch.distributed.run import main\nsys.exit(main())\n"


def create_torch_env(folder: Path) -> Path:
    """Create the environment from symlinks to the tests' packages, and return the path of its ``torchrun``."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(folder)], check=True)
    installed = Path(sysconfig.get_path("purelib"))
    packages = next(folder.glob("lib/python3*/site-packages"))
    for name in dependency_closure("torch"):
        for file in importlib.metadata.files(name) or ():
            top = file.parts[0]
            if top != ".." and not (packages / top).is_symlink():
                (packages / top).symlink_to(installed / top)

    program = folder / "bin" / "torchrun"
    program.write_text(TORCHRUN.format(python=folder / "bin" / "python"))
    program.chmod(0o755)
    return program


def dependency_closure(name: str) -> set[str]:
    """Return the names of a package and of all its transitive dependencies, including those of their extras.

    pip would install a missing one through the symlink of a directory that it shares, and so into `.env`.
    """
    visited = set[tuple[str, str]]()
    pending = [(name, "")]
    while pending:
        package, extra = entry = pending.pop()
        if entry in visited:
            continue
        visited.add(entry)
        for requirement in map(Requirement, importlib.metadata.requires(package) or ()):
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                pending += [(requirement.name, each) for each in ("", *requirement.extras)]
    return {package for package, _ in visited}
