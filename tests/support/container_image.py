"""Build a container image with Python and torch, but without the kit. Apptainer runs the directory directly.

The files are hard links to the tests' environment where possible, so the build takes seconds.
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

from tests.support.user_environment import dependency_closure

#: The programs that users and container runtimes expect.
PROGRAMS = ("sh", "bash", "env", "sleep", "cat", "mkdir", "tr", "head", "ls", "ps", "make")
FOLDERS = ("dev", "proc", "sys", "tmp", "etc", "root", "run", "var/tmp", "usr/bin", "usr/lib", "usr/local/bin")
#: The variables that NVIDIA's images set, plus a PYTHONPATH from the image's author.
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


def build_image(root: Path) -> Path:
    """Build the image in ``root``, and return ``root``."""
    for name in FOLDERS:
        (root / name).mkdir(parents=True)
    for name in ("bin", "lib"):
        (root / name).symlink_to(f"usr/{name}")

    version = "python{}.{}".format(*sys.version_info)
    modules = root / "usr/lib" / version
    _link_or_copy(
        Path(sys.base_prefix, "lib", version), modules, "site-packages", "test", "config-*", "ensurepip", "*.a"
    )
    (modules / "site-packages").mkdir()
    (modules / "dist-packages").symlink_to("site-packages")  # Debian's Python uses this name.
    for source in set(_package_paths("torch", "numpy", "packaging", "pip")):  # NVIDIA's packages share a directory.
        _link_or_copy(source, modules / "site-packages" / source.name, "include", "test", "tests", "*.a")

    python = Path(sys.base_prefix, "bin", version)
    programs = [python, *map(_find_program, PROGRAMS)]
    for program in programs:
        shutil.copy(program, root / "usr/bin")
    (root / "usr/bin/python3").symlink_to(version)
    libraries = _system_libraries([*programs, *modules.rglob("*.so*")], root)
    # conda's Python has its own OpenSSL, which only the original extension modules find. It replaces the system's.
    own_libraries = _system_libraries([*Path(sys.base_prefix, "lib", version).glob("lib-dynload/*.so")], root)
    for library in [*libraries, *own_libraries]:
        is_loader = library.name.startswith("ld-")  # Programs refer to the loader by its absolute path.
        destination = root / library.relative_to("/") if is_loader else root / "usr/lib" / library.name
        destination.parent.mkdir(exist_ok=True)
        shutil.copy(library, destination)

    torchrun = root / "usr/local/bin/torchrun"
    torchrun.write_text(TORCHRUN)
    torchrun.chmod(0o755)
    (root / "opt/own").mkdir(parents=True)
    (root / "opt/own/of_image.py").touch()
    (root / "etc/passwd").write_text("root:x:0:0:root:/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    # enroot reads this file.
    (root / "etc/environment").write_text("".join(f"{name}={text}\n" for name, text in VARIABLES.items()))
    scripts = root / ".singularity.d/env"  # Apptainer reads these scripts.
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


def _package_paths(*names: str) -> Iterator[Path]:
    """Yield the top-level files and directories of these packages and their dependencies."""
    for name in set().union(*map(dependency_closure, names)):
        for top in {file.parts[0] for file in metadata.files(name) or ()} - {"..", "__pycache__"}:
            yield Path(str(metadata.distribution(name).locate_file(top)))


def _system_libraries(programs: list[Path], root: Path) -> set[Path]:
    """Return the shared libraries outside ``root`` that these programs load."""
    ldd_output = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    libraries = map(Path, re.findall(r"(?:=> |^\t)(/\S+) \(", ldd_output, re.MULTILINE))
    return {path for path in libraries if not path.is_relative_to(root)}


def _link_or_copy(source: Path, target: Path, *ignored_patterns: str) -> None:
    """Hard-link a file or tree, or copy it if it is on another file system."""

    def link(source_file: str, target_file: str) -> None:
        try:
            os.link(source_file, target_file)
        except OSError:
            shutil.copy(source_file, target_file)

    if source.is_dir():
        ignored = shutil.ignore_patterns(*ignored_patterns)
        shutil.copytree(source, target, symlinks=True, ignore=ignored, copy_function=link)
    else:
        link(str(source), str(target))
