"""Keep `launcher assets` from changing the token files of a run that is active or waits to be resumed."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from functools import cache
from pathlib import Path

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.errors import KitError, QueryError, UsageError
from launcher.common.project_paths import default_outputs
from launcher.common.system import Echo
from launcher.data.identity import Dataset, inspect_dataset
from launcher.data.mix import MixEntry, parse_mix, parse_validation_sets
from launcher.jobs.runs import active_runs
from launcher.preflight.saved_run import SavedRun, Successors
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm

#: torchtitan's defaults for ``training.dataset`` and ``validation.dataset``.
DEFAULT_DATASET = "c4_test"
DEFAULT_VALIDATION_SET = "c4_validation"
NEW_NAME_ADVICE = "import the new data under a new --name, with --first-shard for more C4 shards (docs/guides/data.md)"


def protect_all_readers(
    env: Mapping[str, str], slurm: Slurm, echo: Echo, folder: Path, names: Collection[str], *, is_repair: bool = False
) -> None:
    """Raise UsageError if changing the token files ``names`` would harm a run.

    The runs of the clone and of ``TFT_OUTPUTS`` share the clone's assets.
    """
    if not names:
        return
    location = os.path.realpath(folder)
    changed = {location, *(os.path.join(location, name) for name in names)}
    roots = {default_outputs().resolve()}
    if env.get("TFT_OUTPUTS"):
        roots.add(Path(env["TFT_OUTPUTS"]).expanduser().resolve())
    for outputs in map(Outputs, sorted(roots)):
        _require_no_active_reader(outputs, slurm, echo, folder, changed, is_repair=is_repair)
        _require_no_stopped_reader(outputs, echo, folder, changed)


def _require_no_active_reader(
    outputs: Outputs, slurm: Slurm, echo: Echo, folder: Path, changed: set[str], *, is_repair: bool
) -> None:
    """Protect the data of active runs. A failed query only causes a warning, because the ranks also detect a change."""
    try:
        readers = [run for run in outputs.runs() if not run.has_ended() and changed & _data_paths(run)]
        if is_repair:  # A repair harms only a run that started without the damaged files.
            readers = [run for run in readers if _has_original_data(run, changed, _identify)]
        active = active_runs(outputs, slurm, echo) if readers else []
    except QueryError as error:
        echo(f"warning: could not check whether an active run reads {folder}: {error}")
        return
    if affected := [run.name for run in readers if run in active]:
        raise UsageError(
            f"{folder} is in use by {', '.join(affected)}, so its token files must not change: {NEW_NAME_ADVICE}"
        )


def _require_no_stopped_reader(outputs: Outputs, echo: Echo, folder: Path, changed: set[str]) -> None:
    """Protect the sample order of stopped runs."""
    inspect = cache(_identify)
    readers = [run for run in outputs.runs() if _would_lose_sample_order(run, changed, inspect)]
    successors = Successors(outputs)
    unfinished = [run.name for run in readers if not (run.finished.exists() or successors.find_latest(run.name))]
    if unfinished:
        raise UsageError(
            f"changing {folder} would destroy the sample order that a resume of {', '.join(unfinished)} needs: "
            f"{NEW_NAME_ADVICE}, or move the directory away to build it from scratch"
        )
    if readers:
        echo(
            f"warning: after this change, a resume of {', '.join(run.name for run in readers)} can only read {folder} "
            f"from its start. To keep the sample order, {NEW_NAME_ADVICE}"
        )


def _would_lose_sample_order(run: RunDir, changed: set[str], inspect: Callable[[str], Dataset]) -> bool:
    """Return True if a ``changed`` path holds the data of a run with a checkpoint.

    A dataset that has already changed is not protected, so that it can be restored.
    """
    try:
        return bool(list_checkpoints(run.checkpoints)) and _has_original_data(run, changed, inspect)
    except (KitError, OSError):  # The run is private.
        return False


def _identify(path: str) -> Dataset:
    return inspect_dataset(path)[0]


def _has_original_data(run: RunDir, changed: set[str], inspect: Callable[[str], Dataset]) -> bool:
    """Return True if a ``changed`` path still holds the run's initial training data."""
    try:
        saved = SavedRun.of(run)
        parts = _training_sets(saved)
        for part, recorded in zip(parts, saved.manifest.datasets, strict=False):
            original = Dataset(path=part.path, tokens=recorded["tokens"], fingerprint=recorded.get("fingerprint", ""))
            if _location(part) in changed and not original.differs_from(inspect(part.path)):
                return True
    except (KitError, OSError, ValueError):  # The run is private, or its dataset is gone.
        return False
    return False


def _training_sets(saved: SavedRun) -> list[MixEntry]:
    return list(parse_mix(saved.value("training.dataset", DEFAULT_DATASET), saved.value("training.dataset_path")))


def _location(dataset: MixEntry) -> str:
    return os.path.realpath(dataset.path).removesuffix(".bin").removesuffix(".idx")


def _data_paths(run: RunDir) -> set[str]:
    try:
        saved = SavedRun.of(run)
        parts = _training_sets(saved)
        if saved.value("validation.enable"):
            sets = saved.value("validation.dataset", DEFAULT_VALIDATION_SET)
            parts += parse_validation_sets(sets, saved.value("validation.dataset_path"))
    except (KitError, ValueError):  # The run has not started, or is private.
        return set()
    return {_location(part) for part in parts}
