"""Fault-tolerant training on Slurm: submission, lighthouse, replica groups, monitoring and drills.

Importing this package never imports torch. To use it from a notebook or pipeline, run from the repository root::

    from launcher import submit

    run = submit("configs/llama3.1-8b.toml", replicas=4, profile="h100")
    run.jobs[0].state        # submitit jobs, one per replica group
    run.wait(timeout=3600)   # True once the run has finished

Top-level modules (ARCHITECTURE.md describes the subpackages):

- __main__.py: entry point of ``python -m launcher`` and the ``launcher`` executable
- cli.py: the commands and their help text
- mailbox.py: file-based requests to a replica group's launcher, and fencing
- model.py: re-exports for programs written against version 1.0
- options.py: generates options from the settings, and groups the help into sections
- run.py: the layout of a run directory, and its manifest
- settings.py: defines, merges and validates all settings
- run_code.py: starts a run's processes from a copy of this package
- run_jobs.py: identifies the Slurm jobs of a run
- slurm.py: runs Slurm's commands
- slurm_records.py: Slurm's jobs and nodes, and the parsers for its output
- srun_commands.py: builds srun command lines
- task.py: entry point of the job scripts
- wandb_run.py: non-blocking logging to Weights & Biases
"""

from launcher.common import startup

startup.configure_interpreter()

from typing import TYPE_CHECKING, Any  # noqa: E402

__all__ = ["find", "submit"]
__version__ = "1.8.0"  # The package metadata also reads the version from here.

if TYPE_CHECKING:
    from launcher.jobs.api import find, submit


def __getattr__(name: str) -> Any:
    """Import `find` or `submit` on first use, and raise AttributeError for any other name."""
    # Imported lazily, so that the command line does not pay for importing submitit.
    if name in __all__:
        from launcher.jobs import api

        return getattr(api, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
