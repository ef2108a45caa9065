"""Keep `launcher assets` from changing the token files of an active run."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

from launcher.common.errors import KitError, QueryError, UsageError
from launcher.common.system import Echo
from launcher.data.mix import parse_mix, parse_validation_sets
from launcher.jobs.runs import active_runs
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm

#: torchtitan's defaults for ``training.dataset`` and ``validation.dataset``.
DEFAULT_DATASET = "c4_test"
DEFAULT_VALIDATION_SET = "c4_validation"


def require_no_reader(outputs: Outputs, slurm: Slurm, echo: Echo, folder: Path, names: Collection[str]) -> None:
    """Raise UsageError if changing the token files ``names`` in ``folder`` would affect an active run in ``outputs``.

    A failed query only causes a warning, because the ranks also detect a changed file.
    """
    if not names:
        return
    location = os.path.realpath(folder)
    changed = {location, *(os.path.join(location, name) for name in names)}
    try:
        readers = [run for run in outputs.runs() if not run.has_ended() and changed & _data_paths(run)]
        active = active_runs(outputs, slurm, echo) if readers else []
    except QueryError as error:
        echo(f"warning: could not check whether an active run reads {folder}: {error}")
        return
    if affected := [run.name for run in readers if run in active]:
        raise UsageError(
            f"{folder} is in use by {', '.join(affected)}, so its token files must not change: import the data under "
            "a new --name, or wait for the run to end"
        )


def _data_paths(run: RunDir) -> set[str]:
    """Return the real paths of a run's datasets, without the suffix of a token file, or none if they are unknown."""
    try:
        saved = SavedRun(run, run.manifest())
        parts = parse_mix(saved.value("training.dataset", DEFAULT_DATASET), saved.value("training.dataset_path"))
        if saved.value("validation.enable"):
            sets = saved.value("validation.dataset", DEFAULT_VALIDATION_SET)
            parts += parse_validation_sets(sets, saved.value("validation.dataset_path"))
    except (KitError, ValueError):  # The run has not started, or is private.
        return set()
    return {os.path.realpath(part.path).removesuffix(".bin").removesuffix(".idx") for part in parts}
