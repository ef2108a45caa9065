"""Interpreter setup that runs before all other imports of `python -m launcher` and its submodules.

It speeds up imports, and gives the Python environment precedence over PYTHONPATH.
"""

import gc
import os
import sys

#: A PYTHONPATH entry that contains one of these packages keeps its precedence, so users can try modified versions.
TRAINING_PACKAGES = ("torch", "torchft", "torchtitan")
#: Allocations between garbage collections. Imports create many long-lived objects: with Python's default of 700,
#: collection takes a seventh of the time needed to import torch.
GC_THRESHOLD = 100_000


def configure_interpreter() -> None:
    """Make garbage collection less frequent, and move the PYTHONPATH entries to the end of ``sys.path``.

    This does nothing unless the program was started with ``python -m`` or as ``launcher``. In `launcher.train`
    processes, PYTHONPATH entries that contain one of `TRAINING_PACKAGES` keep their precedence.
    """
    if sys.argv and os.path.basename(sys.argv[0]) in ("-m", "launcher"):
        gc.set_threshold(GC_THRESHOLD)
        is_training = any(arg.startswith("launcher.train") for arg in sys.orig_argv[1:3])
        demote_pythonpath(also_for_torch=not is_training)


def demote_pythonpath(*, also_for_torch: bool = False) -> None:
    """Move the PYTHONPATH entries to the end of ``sys.path``, by default except those with training packages.

    A site's environment modules often add directories with outdated versions of the launcher's dependencies.

    Args:
        also_for_torch: Also move entries that contain one of `TRAINING_PACKAGES`. Used by processes that do not train.
    """
    entries = {os.path.abspath(folder) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder}
    demoted = [
        folder for folder in sys.path[1:] if folder in entries and (also_for_torch or not has_training_packages(folder))
    ]
    sys.path[1:] = [folder for folder in sys.path[1:] if folder not in demoted] + demoted


def has_training_packages(folder: str) -> bool:
    """Return True if ``folder`` contains a directory named torch, torchft or torchtitan."""
    return any(os.path.isdir(os.path.join(folder, name)) for name in TRAINING_PACKAGES)
