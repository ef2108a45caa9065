"""Interpreter setup that runs before all other imports of `python -m launcher` and its submodules.

It speeds up imports, takes the working directory off the import path, and gives the Python environment precedence over
PYTHONPATH. Only built-in modules may be imported here, because files in the working directory could replace any other.
"""

import gc
import os
import sys

#: A PYTHONPATH entry that contains one of these packages keeps its precedence, so users can try modified versions.
TRAINING_PACKAGES = ("torch", "torchft", "torchtitan")
#: Allocations between garbage collections. Imports create many long-lived objects: with Python's default of 700,
#: collection takes a seventh of the time needed to import torch.
GC_THRESHOLD = 100_000
#: Whether this process was started as the launcher or one of its modules, rather than as a program that imports it.
is_launcher_program = False


def configure_interpreter() -> None:
    """Tune garbage collection and ``sys.path``, but only in the launcher's own programs."""
    global is_launcher_program
    program = os.path.basename(sys.argv[0]) if sys.argv else ""
    if program == "-m" and sys.version_info >= (3, 11):
        program = sys.orig_argv[-len(sys.argv)].removeprefix("-m")
        if program.partition(".")[0] == "launcher" and not sys.flags.safe_path:
            del sys.path[0]
    if program.partition(".")[0] in ("launcher", "launcher-python"):
        is_launcher_program = True
        gc.set_threshold(GC_THRESHOLD)
        demote_pythonpath(also_for_torch=not program.startswith("launcher.train"))


def demote_pythonpath(*, also_for_torch: bool = False) -> None:
    """Move the PYTHONPATH entries to the end of ``sys.path``.

    A site's environment modules often add directories with outdated versions of the launcher's dependencies. An
    empty entry, as left by ``PYTHONPATH=$PYTHONPATH:…``, stands for the working directory.

    Args:
        also_for_torch: Also move entries that contain one of `TRAINING_PACKAGES`. Used by processes that do not train.
    """
    entries = _pythonpath_entries()
    demoted = [folder for folder in sys.path if folder in entries]
    if not also_for_torch:
        demoted = [folder for folder in demoted if not has_training_packages(folder)]
    sys.path[:] = [folder for folder in sys.path if folder not in demoted] + demoted


def training_folders() -> list[str]:
    """Return the PYTHONPATH entries from which the ranks import one of `TRAINING_PACKAGES`."""
    return [folder for folder in _pythonpath_entries() if has_training_packages(folder)]


def has_training_packages(folder: str) -> bool:
    return any(os.path.isdir(os.path.join(folder, name)) for name in TRAINING_PACKAGES)


def _pythonpath_entries() -> list[str]:
    variable = os.environ.get("PYTHONPATH")
    return [os.path.abspath(folder) for folder in variable.split(os.pathsep)] if variable else []
