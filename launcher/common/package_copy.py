"""Write, verify and repair copies of the ``launcher`` package. `launcher/run/run_code.py` decides which copy runs.

::

    <digest>/start.py      runs a module of the copy: ``python -P start.py launcher.task replica``
    <digest>/SHA256SUMS    the checksums of all files, in the format of sha256sum; <digest> is a hash of this file
    <digest>/launcher/     the package, without the configs, job scripts and documents in ``packaged/``

Later versions of the launcher and of ``slurm/common.sh`` start the copies of earlier versions, so this layout is a
stored format.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import struct
from collections.abc import Mapping
from importlib.util import cache_from_source
from pathlib import Path

PACKAGE_DIR = Path(os.path.abspath(__file__)).parents[1]
START_FILE = "start.py"
CHECKSUMS_FILE = "SHA256SUMS"
#: Prefix of the name of a directory that contains copies.
COPIES_PREFIX = ".code-"
#: The copy from which this process runs, or None if it runs from a clone or an installed wheel.
RUNNING_COPY = PACKAGE_DIR.parent if PACKAGE_DIR.parent.parent.name.startswith(COPIES_PREFIX) else None
#: Content of `START_FILE`. PYTHONPATH could not select the copy, because the user's commands would inherit it.
START_SCRIPT = b'''"""Run a module of this copy of the kit: python -P start.py MODULE [ARGUMENT ...]"""

import os
import runpy
import sys

del sys.argv[0]
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
'''
#: Directories of the package that no process of a run executes.
SKIPPED_DIRS = ("__pycache__", "packaged", "bin")

Files = Mapping[str, bytes]
"""The contents of a copy's files, by their relative paths."""

_running_files: dict[str, bytes] = {}


def read_package() -> Files:
    """Return the files for a copy of the running package."""
    if _running_files:
        return _running_files
    files = {START_FILE: START_SCRIPT}
    for folder, subfolders, names in os.walk(PACKAGE_DIR, followlinks=True):
        subfolders[:] = [name for name in subfolders if name not in SKIPPED_DIRS]
        for path in (Path(folder, name) for name in names):
            if not (path.name.startswith(".") or path.name.endswith("~")):  # An editor's swap and backup files.
                files[f"launcher/{path.relative_to(PACKAGE_DIR)}"] = path.read_bytes()
    checksums = "".join(f"{_sha256(content)}  {name}\n" for name, content in sorted(files.items()))
    return files | {CHECKSUMS_FILE: checksums.encode()}


def digest_of(files: Files) -> str:
    """Return the name of the directory for a copy with these files."""
    return _sha256(files[CHECKSUMS_FILE])[:16]


def _sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def read_copy(folder: Path) -> Files | None:
    """Return the files of the copy in ``folder``, or None unless all are intact."""
    try:
        files = {CHECKSUMS_FILE: (folder / CHECKSUMS_FILE).read_bytes()}
        if digest_of(files) != folder.name:
            return None
        for line in files[CHECKSUMS_FILE].decode().splitlines():
            checksum, name = line.split("  ", 1)
            files[name] = (folder / name).read_bytes()
            if _sha256(files[name]) != checksum:
                return None
    except OSError:
        return None
    return files


def write_copy(folder: Path, files: Files) -> None:
    """Create the copy in ``folder`` atomically, or repair it.

    Several nodes may call this at once. Only one missing parent of ``folder`` is created, so that an outputs directory
    that was renamed or deleted does not reappear.
    """
    folder.parent.mkdir(0o755, exist_ok=True)
    if folder.name not in os.listdir(folder.parent):  # A lookup by name could be cached by a network file system.
        _create_copy(folder, files)
    for name, content in files.items():
        if _read_if_possible(folder / name) != content:
            _write_file(folder, name, content)


def _create_copy(folder: Path, files: Files) -> None:
    temporary = _temporary_path(folder)
    try:
        for name, content in files.items():
            _write_file(temporary, name, content)
            with contextlib.suppress(OSError):  # The module has not been compiled.
                _copy_bytecode(PACKAGE_DIR.parent / name, temporary / name)
        with contextlib.suppress(OSError):  # If no other process was first, `write_copy` writes the files again.
            temporary.rename(folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _write_file(folder: Path, name: str, content: bytes) -> None:
    """Replace a file of the copy atomically. Whatever the umask is, other users cannot modify the result."""
    for parent in reversed(Path(name).parents):
        (folder / parent).mkdir(0o755, exist_ok=True)
    temporary = _temporary_path(folder / name)
    mode = 0o555 if content.startswith(b"#!") else 0o444
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(content)
        temporary.replace(folder / name)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def _temporary_path(path: Path) -> Path:
    return path.with_name(f".{path.name}.{os.urandom(8).hex()}")


def _read_if_possible(path: Path) -> bytes | None:
    with contextlib.suppress(OSError):
        return path.read_bytes()
    return None


def _copy_bytecode(source: Path, target: Path) -> None:
    """Copy the current bytecode of ``source``, so that the tasks need not compile it.

    Bytecode contains its source's modification time (PEP 552). ``target`` does not keep the time of ``source``, because
    a purge by file age would then delete a new copy.
    """

    def stamp(path: Path) -> bytes:
        status = path.stat()
        return struct.pack("<II", int(status.st_mtime) & 0xFFFFFFFF, status.st_size)

    bytecode = Path(cache_from_source(source)).read_bytes()
    if bytecode[8:16] == stamp(source) and source.read_bytes() == target.read_bytes():
        cache = Path(cache_from_source(target))
        _write_file(cache.parent, cache.name, bytecode[:8] + stamp(target) + bytecode[16:])


def remember_running_copy() -> None:
    """Keep the files of `RUNNING_COPY` in memory for `repair_running_copy`."""
    if RUNNING_COPY and not _running_files:
        _running_files.update(read_copy(RUNNING_COPY) or {})


def repair_running_copy() -> None:
    """Restore the files that a scratch purge deleted since `remember_running_copy`.

    The clone cannot supply these files, because it may have been updated.
    """
    if not RUNNING_COPY or not _running_files:
        return
    # This precedes every restart, and listing the directories is much faster than reading all files.
    present = {Path(folder, name) for folder, _, names in os.walk(RUNNING_COPY) for name in names}
    if any(RUNNING_COPY / name not in present for name in _running_files):
        with contextlib.suppress(OSError):  # The process that needs a missing file reports it.
            write_copy(RUNNING_COPY, _running_files)
