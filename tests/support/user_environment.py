"""An environment of the user's own for tests: it has torch, and nothing of this kit."""

from __future__ import annotations

import importlib.metadata
import subprocess
import sys
import sysconfig
from pathlib import Path

from packaging.requirements import Requirement

#: As pip writes it.
TORCHRUN = "#!{python}\nimport sys\nfrom torch.distributed.run import main\nsys.exit(main())\n"


def with_torch(folder: Path) -> Path:
    """Make one in a moment: its packages are links to those of the tests. Returns the path of ``torchrun``."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(folder)], check=True)
    installed = Path(sysconfig.get_path("purelib"))
    packages = next(folder.glob("lib/python3*/site-packages"))
    for name in needed_by("torch"):
        for file in importlib.metadata.files(name) or ():
            top = file.parts[0]
            if top != ".." and not (packages / top).is_symlink():
                (packages / top).symlink_to(installed / top)

    program = folder / "bin" / "torchrun"
    program.write_text(TORCHRUN.format(python=folder / "bin" / "python"))
    program.chmod(0o755)
    return program


def needed_by(name: str) -> set[str]:
    """A package, and all that it needs."""
    found = set[str]()
    waiting = [name]
    while waiting:
        one = waiting.pop()
        if one in found:
            continue
        found.add(one)
        needs = map(Requirement, importlib.metadata.requires(one) or ())
        waiting += [need.name for need in needs if need.marker is None or need.marker.evaluate({"extra": ""})]
    return found
