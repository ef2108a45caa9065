"""Keep `make` from changing an environment that an active run uses::

    .env/bin/python -m launcher.tools.environment_guard

Only `IN_USE_EXIT_CODE` stops `make`. A broken environment, in which this module may fail too, must remain repairable.
"""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from pathlib import Path

from launcher.common.errors import LAUNCHER, KitError
from launcher.common.logs import ignore_errors
from launcher.common.output import format_names
from launcher.common.project_paths import default_outputs
from launcher.common.system import run
from launcher.config.run_record import resumed_settings
from launcher.config.settings import expand_home
from launcher.jobs.runs import active_runs
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm

IN_USE_EXIT_CODE = 3
IMPORT_TIMEOUT_SECONDS = 300.0


def find_dependent_runs(environment: Path, outputs: Outputs, slurm: Slurm) -> list[RunDir]:
    """Return this clone's active runs that use ``environment``. Without a response from Slurm, there are none."""
    with ignore_errors(KitError):
        return [each for each in active_runs(outputs, slurm) if _uses_environment(each, environment)]
    return []


def _uses_environment(active: RunDir, environment: Path) -> bool:
    """Check the tasks' environment, and ``.env``, from which the guardian runs. Clones may share their outputs."""
    clone = Path.cwd()
    of_tasks = ".env"
    with ignore_errors(KitError):  # A queued job has neither file, and another user's record is private.
        clone = Path(active.manifest().working_directory)
        of_tasks = resumed_settings(active).get("environment", of_tasks)
    return environment.resolve() in ((clone / ".env").resolve(), (clone / of_tasks).resolve())


def _can_import_trainer() -> bool:
    """Only locate torchtitan, whose import needs Triton, which a CPU build of PyTorch lacks."""
    command = [sys.executable, "-c", "import torch, torchft"]
    return find_spec("torchtitan") is not None and run(command, timeout=IMPORT_TIMEOUT_SECONDS).returncode == 0


def main() -> int:
    environment = Path(sys.prefix)
    outputs = Outputs(Path(expand_home(os.getenv("TFT_OUTPUTS") or default_outputs())))
    runs = find_dependent_runs(environment, outputs, Slurm())
    if not runs or not _can_import_trainer():
        return 0
    print(
        f"error: this would change {environment.name}, which is in use by {format_names(each.name for each in runs)}. "
        "Try again when no run is running or queued, use a second clone, or first stop each run with "
        f"`{LAUNCHER} cancel RUN`",
        file=sys.stderr,
    )
    return IN_USE_EXIT_CODE


if __name__ == "__main__":
    sys.exit(main())
