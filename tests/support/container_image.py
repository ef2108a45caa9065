"""An image with Python, torch, and nothing of this kit. It is a folder, which Apptainer runs as it is.

The files are those of the environment of the tests, under a second name where that is possible: so it is made within
seconds.
"""

from __future__ import annotations

import importlib.metadata as metadata
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.user_environment import needed_by

#: What people and containers expect of a system.
PROGRAMS = ("sh", "bash", "env", "sleep", "cat", "mkdir", "tr", "head", "ls", "ps", "make")
FOLDERS = ("dev", "proc", "sys", "tmp", "etc", "root", "run", "var/tmp", "usr/bin", "usr/lib", "usr/local/bin")
#: What images of NVIDIA's set. The last one is of the person who has made the image.
VARIABLES = {
    "PATH": "/usr/local/bin:/usr/bin:/bin",
    "PYTORCH_VERSION": "2.13.0",
    "OMP_NUM_THREADS": "13",
    "PYTHONPATH": "/opt/own",
}
TORCHRUN = """#!/usr/bin/python3
import sys
from torch.distributed.run import main
sys.exit(main())
"""


def make(root: Path) -> Path:
    """Make the image."""
    for name in FOLDERS:
        (root / name).mkdir(parents=True)
    for name in ("bin", "lib"):
        (root / name).symlink_to(f"usr/{name}")

    version = "python{}.{}".format(*sys.version_info)
    modules = root / "usr/lib" / version
    _link(Path(sys.base_prefix, "lib", version), modules, "site-packages", "test", "config-*", "ensurepip", "*.a")
    (modules / "site-packages").mkdir()
    (modules / "dist-packages").symlink_to("site-packages")  # as Debian's Python calls it
    for source in _packages("torch", "numpy", "packaging", "pip"):
        _link(source, modules / "site-packages" / source.name, "include", "test", "tests", "*.a")

    python = Path(sys.base_prefix, "bin", version)
    programs = [python, *map(_find_program, PROGRAMS)]
    for program in programs:
        shutil.copy(program, root / "usr/bin")
    (root / "usr/bin/python3").symlink_to(version)
    for library in _libraries([*programs, *modules.rglob("*.so*")], root):
        is_loader = library.name.startswith("ld-")  # each program names its path
        place = root / library.relative_to("/") if is_loader else root / "usr/lib" / library.name
        place.parent.mkdir(exist_ok=True)
        shutil.copy(library, place)

    torchrun = root / "usr/local/bin/torchrun"
    torchrun.write_text(TORCHRUN)
    torchrun.chmod(0o755)
    (root / "opt/own").mkdir(parents=True)
    (root / "opt/own/of_image.py").touch()
    (root / "etc/passwd").write_text("root:x:0:0:root:/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    (root / "etc/environment").write_text("".join(f"{name}={text}\n" for name, text in VARIABLES.items()))  # of enroot
    scripts = root / ".singularity.d/env"  # of Apptainer
    scripts.mkdir(parents=True)
    (scripts / "10-docker2singularity.sh").write_text(
        "".join(f'export {name}="${{{name}:-"{text}"}}"\n' for name, text in VARIABLES.items())
    )
    (scripts / "99-base.sh").touch()
    return root


def _find_program(name: str) -> Path:
    """Return the path of a program in PATH, or raise FileNotFoundError with its name."""
    if (path := shutil.which(name)) is None:
        raise FileNotFoundError(f"the test image requires `{name}`, which is not in PATH: install it")
    return Path(path)


def _packages(*names: str) -> Iterator[Path]:
    """Files and folders of packages, and of all that they need."""
    for name in set().union(*map(needed_by, names)):
        for top in {file.parts[0] for file in metadata.files(name) or ()} - {"..", "__pycache__"}:
            yield Path(str(metadata.distribution(name).locate_file(top)))


def _libraries(programs: list[Path], root: Path) -> set[Path]:
    """What these load from the system."""
    told = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    found = map(Path, re.findall(r"(?:=> |^\t)(/\S+) \(", told, re.MULTILINE))
    return {path for path in found if not path.is_relative_to(root)}


def _link(source: Path, target: Path, *left_out: str) -> None:
    """Give files a second name, or copy them to another disk."""

    def link(each: str, other: str) -> None:
        try:
            os.link(each, other)
        except OSError:
            shutil.copy(each, other)

    if source.is_dir():
        ignored = shutil.ignore_patterns(*left_out)
        shutil.copytree(source, target, symlinks=True, ignore=ignored, copy_function=link)
    else:
        link(str(source), str(target))
