"""What `python -m launcher` and its relatives do before all other imports: those take less time, and the environment
comes before PYTHONPATH."""

import gc
import os
import sys

#: A folder of PYTHONPATH that has one of these is meant to win: people try changed versions of them.
TRAINING_PACKAGES = ("torch", "torchft", "torchtitan")
#: New objects after which Python looks for garbage. Imports make many, all of which stay: with Python's usual 700, a
#: seventh of the time for loading torch goes into that.
GC_THRESHOLD = 100_000


def configure_interpreter() -> None:
    """Do it if Python is about to run this package, a module of it, or the program ``launcher``."""
    if sys.argv and os.path.basename(sys.argv[0]) in ("-m", "launcher"):
        gc.set_threshold(GC_THRESHOLD)
        trains = any(word.startswith("launcher.train") for word in sys.orig_argv[1:3])
        demote_pythonpath(also_for_torch=not trains)


def demote_pythonpath(*, also_for_torch: bool = False) -> None:
    """Look for packages in the environment first, and then in PYTHONPATH. Modules of a site name folders there with
    older versions of what this kit needs. ``also_for_torch``: the environment also wins over a folder with torch, as
    where nothing trains."""
    named = {os.path.abspath(folder) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder}
    late = [
        folder for folder in sys.path[1:] if folder in named and (also_for_torch or not has_training_packages(folder))
    ]
    sys.path[1:] = [folder for folder in sys.path[1:] if folder not in late] + late


def has_training_packages(folder: str) -> bool:
    return any(os.path.isdir(os.path.join(folder, name)) for name in TRAINING_PACKAGES)
