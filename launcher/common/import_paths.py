"""Keep the working directory off the import path of the launcher's processes, except where a user's module is needed.

Python searches the working directory first for ``-m`` and ``-c``. A ``secrets.py`` or ``random.py`` there would replace
the standard module, and on a shared login node, the directory may belong to another user.
"""

from __future__ import annotations

import contextlib
import os
import sys
import sysconfig
from collections.abc import Iterator
from importlib.machinery import PathFinder

#: The directory that contains the running ``launcher`` package.
PACKAGE_PARENT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
#: Prevents Python from importing modules from the working directory, if it is not empty.
SAFE_PATH_VARIABLE = "PYTHONSAFEPATH"
#: The value of `SAFE_PATH_VARIABLE` while it applies only to the start of a ``multiprocessing`` process.
ONLY_AT_STARTUP = "launcher"


def module_argv(module: str) -> list[str]:
    """Return the command that runs one of the launcher's modules without importing from the working directory."""
    return [sys.executable, *([] if runs_from_working_directory() else ["-P"]), "-m", module]


def runs_from_working_directory() -> bool:
    """Return True if this package is a clone in the working directory, which a new process would not find with -P."""
    with contextlib.suppress(OSError):  # The working directory was deleted.
        if os.path.samefile(PACKAGE_PARENT, os.curdir):
            installed = PathFinder.find_spec("launcher", [*filter(None, sys.path[1:])])
            origin = installed.origin if installed else None
            return not (origin and os.path.samefile(os.path.dirname(origin), f"{PACKAGE_PARENT}/launcher"))
    return False


@contextlib.contextmanager
def safe_multiprocessing() -> Iterator[None]:
    """Make the ``multiprocessing`` processes that start in this context import the launcher as `module_argv` does."""
    original_path, is_set = [*sys.path], bool(os.environ.get(SAFE_PATH_VARIABLE))
    if runs_from_working_directory():
        add_working_directory()  # A spawned process imports the launcher from this process's `sys.path`.
    elif not is_set:
        os.environ[SAFE_PATH_VARIABLE] = ONLY_AT_STARTUP
    try:
        yield
    finally:
        sys.path[:] = original_path
        end_safe_startup()


def end_safe_startup() -> None:
    """Unset the variable of `safe_multiprocessing`, so that a user's code and its child processes do not inherit it."""
    if os.environ.get(SAFE_PATH_VARIABLE) == ONLY_AT_STARTUP:
        del os.environ[SAFE_PATH_VARIABLE]


def add_working_directory() -> None:
    """Make the working directory importable, ahead of the installed packages but behind the standard library.

    This does nothing if the user has set `SAFE_PATH_VARIABLE`.
    """
    if os.environ.get(SAFE_PATH_VARIABLE, "") not in ("", ONLY_AT_STARTUP):
        return
    folder, stdlib = os.getcwd(), sysconfig.get_path("stdlib")
    sys.path[:] = [entry for entry in sys.path if entry not in ("", folder)]
    standard = [index for index, entry in enumerate(sys.path) if stdlib == entry or entry.endswith("/lib-dynload")]
    sys.path.insert(max(standard, default=len(sys.path)) + 1, folder)
