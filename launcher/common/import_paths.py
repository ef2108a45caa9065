"""Start the launcher's processes from this process's code, and keep the working directory off their import path.

The working directory is added only where a user's module is needed. Python searches it first for ``-m`` and ``-c``. A
``secrets.py`` or ``random.py`` there would replace the standard module, and on a shared login node, the directory may
belong to another user.
"""

from __future__ import annotations

import contextlib
import os
import sys
import sysconfig
from collections.abc import Iterator
from importlib.machinery import PathFinder
from pathlib import Path

from launcher.common.package_copy import RUNNING_COPY, START_FILE, repair_running_copy
from launcher.common.startup import training_folders

#: The directory that contains the running ``launcher`` package.
PACKAGE_PARENT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
#: Prevents Python from importing modules from the working directory, if it is not empty.
SAFE_PATH_VARIABLE = "PYTHONSAFEPATH"
#: The value of `SAFE_PATH_VARIABLE` while it applies only to the start of a ``multiprocessing`` process.
ONLY_AT_STARTUP = "launcher"


def module_argv(module: str, copy: Path | None = None) -> list[str]:
    """Return the command that runs a module without importing from the working directory.

    The module comes from the copy of the package in ``copy``, and by default from the code of this process. If this
    process runs from a copy, the call also repairs that copy. If the copy is unavailable, the installed package runs,
    so that an alert about a lost file system can still be sent.
    """
    repair_running_copy()
    if (folder := copy or RUNNING_COPY) and os.path.exists(folder / START_FILE):
        return [sys.executable, "-P", str(folder / START_FILE), module]
    return [sys.executable, *([] if runs_from_working_directory() else ["-P"]), "-m", module]


def runs_from_working_directory() -> bool:
    """Return True if this package is a clone in the working directory that -P would hide."""
    with contextlib.suppress(OSError):  # The working directory was deleted.
        if os.path.samefile(PACKAGE_PARENT, os.curdir):
            installed = PathFinder.find_spec("launcher", list(filter(None, sys.path[1:])))
            origin = installed.origin if installed else None
            return not (origin and os.path.samefile(os.path.dirname(origin), f"{PACKAGE_PARENT}/launcher"))
    return False


@contextlib.contextmanager
def safe_multiprocessing() -> Iterator[None]:
    """Make new ``multiprocessing`` processes import the launcher as `module_argv` does."""
    original_path, is_set = list(sys.path), bool(os.environ.get(SAFE_PATH_VARIABLE))
    if runs_from_working_directory():
        add_working_directory()  # A spawned process imports the launcher from this process's `sys.path`.
    elif not is_set:
        os.environ[SAFE_PATH_VARIABLE] = ONLY_AT_STARTUP
    if RUNNING_COPY:  # A fork server does not receive this process's `sys.path` before it imports the launcher.
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(RUNNING_COPY), os.environ.get("PYTHONPATH")]))
    try:
        yield
    finally:
        sys.path[:] = original_path
        end_safe_startup()


def end_safe_startup() -> None:
    """Undo the variables of `safe_multiprocessing`, so that a user's code does not see them."""
    first, _, others = os.environ.get("PYTHONPATH", "").partition(os.pathsep)
    if RUNNING_COPY and first == str(RUNNING_COPY):
        os.environ["PYTHONPATH"] = others
        if not others:
            del os.environ["PYTHONPATH"]
    if os.environ.get(SAFE_PATH_VARIABLE) == ONLY_AT_STARTUP:
        del os.environ[SAFE_PATH_VARIABLE]


def prefer_training_folders() -> None:
    """Give a torch, torchft or torchtitan on PYTHONPATH its precedence back.

    ``multiprocessing`` gives each rank the launcher's ``sys.path``, in which PYTHONPATH comes last, and so do recent
    Pythons for the fork server. torch finds its backends through package metadata, which must belong to the same torch.
    """
    folders = training_folders()
    others = [entry for entry in sys.path if entry not in folders]
    position = others.index(sysconfig.get_path("stdlib")) if sysconfig.get_path("stdlib") in others else 0
    sys.path[:] = [*others[:position], *folders, *others[position:]]


def add_working_directory() -> None:
    """Put the working directory on the import path, right after the standard library."""
    if os.environ.get(SAFE_PATH_VARIABLE, "") not in ("", ONLY_AT_STARTUP):
        return
    folder, stdlib = os.getcwd(), sysconfig.get_path("stdlib")
    sys.path[:] = [entry for entry in sys.path if entry not in ("", folder)]
    standard = [index for index, entry in enumerate(sys.path) if stdlib == entry or entry.endswith("/lib-dynload")]
    sys.path.insert(max(standard, default=len(sys.path)) + 1, folder)
