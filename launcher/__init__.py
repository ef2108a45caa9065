"""Fault-tolerant training on Slurm: submission, lighthouse, replica groups, monitoring and drills.

Importing this package never imports torch. To use it from a notebook or pipeline, run from the repository root::

    from launcher import submit

    run = submit("configs/llama3.1-8b.toml", replicas=4, profile="h100")
    run.jobs[0].state        # submitit jobs, one per replica group
    run.wait(timeout=3600)   # True once the run has finished

ARCHITECTURE.md describes the packages.
"""

from launcher.common import startup

startup.configure_interpreter()

from typing import TYPE_CHECKING, Any  # noqa: E402

__all__ = ["find", "submit"]
__version__ = "1.12.0"  # The package metadata also reads the version from here.

if TYPE_CHECKING:
    from launcher.jobs.api import find, submit


def __getattr__(name: str) -> Any:
    """Import `find` or `submit` on first use, and raise AttributeError for any other name."""
    # Imported lazily, so that the command line does not pay for importing submitit.
    if name in __all__:
        from launcher.jobs import api

        return getattr(api, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
