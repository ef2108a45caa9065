"""Fault-tolerant training on Slurm: submission, lighthouse, replica groups, monitoring and drills.

Importing this package never imports torch. To use it from a notebook or pipeline, run from the repository root::

    from launcher import submit

    run = submit("configs/llama3.1-8b.toml", replicas=4, profile="h100")
    run.jobs[0].state        # submitit jobs, one per replica group
    run.wait(timeout=3600)   # True once the run has finished
    run.status()             # the object that `launcher status --json` prints

ARCHITECTURE.md describes the packages.
"""

from launcher.common import startup

startup.configure_interpreter()

from typing import TYPE_CHECKING  # noqa: E402

__all__ = ["KitError", "Run", "UsageError", "find", "submit"]
__version__ = "2.0.0"  # The package metadata also reads the version from here.

if TYPE_CHECKING:
    from launcher.common.errors import KitError, UsageError
    from launcher.jobs.api import Run, find, submit
else:  # A type checker that saw this function would accept any name.

    def __getattr__(name: str) -> object:
        """Import the API on first use, so that the command line does not pay for importing submitit."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from launcher.common import errors
        from launcher.jobs import api

        return getattr(errors if hasattr(errors, name) else api, name)
