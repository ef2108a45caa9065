"""Keep a run that loads only the weights of a checkpoint or an export from repeating the samples that trained them."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from launcher.checkpoints.export_defaults import MODEL_CONFIG_FILE, SOURCE_KEY
from launcher.common.errors import KitError
from launcher.common.files import read_json
from launcher.config import flag_lists
from launcher.config.config_type import JobConfig
from launcher.config.extra_fields import is_resume_or_replay
from launcher.data.identity import inspect_dataset
from launcher.data.mix import parse_mix
from launcher.preflight.data_rules import has_trained_on
from launcher.preflight.saved_run import DEFAULT_SEQ_LEN, SavedRun, find_saving_run, read_saved_run
from launcher.run.directory import Outputs

#: Derived seeds are below this, because torchtitan adds a rank's offset to a seed of 32 bits.
SEED_LIMIT = 2**31


class NewSeed(NamedTuple):
    """The flag that reshuffles the data, and the plan's note on it."""

    flag: str
    note: str


def choose_new_seed(config: JobConfig, user_flags: Sequence[str], outputs: Outputs) -> NewSeed | None:
    """Choose another seed if a run that trained the initial weights may have read a dataset in the same order.

    The seed overrides the config file's, which the stages usually share, but not a flag. It is derived from the
    config file's, so that the runs of a sweep over seeds stay different.
    """
    has_seed_flag = "debug.seed" in flag_lists.flags_by_field(user_flags)
    if has_seed_flag or not config.checkpoint.initial_load_path or is_resume_or_replay(config):
        return None
    runs, lost_runs = _find_training_runs(Path(config.checkpoint.initial_load_path), outputs)
    reasons = [f"{name} trained the initial weights, and its data is unknown" for name in lost_runs]
    for run in reversed(runs):
        seq_len = int(run.value("training.seq_len", DEFAULT_SEQ_LEN))
        has_same_order = (seq_len, _seed(run)) == (config.training.seq_len, config.debug.seed or 0)
        if has_same_order and (shared := _shared_datasets(config, run)):
            reasons.append(f"{run.name} has read {', '.join(shared)} in the order of seed {_seed(run)}")
    if not reasons:
        return None
    history = repr([config.debug.seed or 0, *map(_seed, runs), *lost_runs])
    seed = zlib.crc32(history.encode()) % SEED_LIMIT
    return NewSeed(f"--debug.seed={seed}", f"{reasons[-1]}, so this run reshuffles its data with debug.seed {seed}")


def _shared_datasets(config: JobConfig, run: SavedRun) -> list[str]:
    with contextlib.suppress(ValueError):  # `check_start` reports an unusable dataset.
        parts = parse_mix(config.training.dataset, config.training.dataset_path)
        return [part.name for part in parts if has_trained_on(run, inspect_dataset(part.path)[0])]
    return []


def _find_training_runs(weights: Path, outputs: Outputs) -> tuple[list[SavedRun], list[str]]:
    """Return the runs that trained a checkpoint or an export, and the names of exported runs that were not found."""
    runs: list[SavedRun] = []
    lost_runs = []
    folders = [weights]
    for folder in folders:
        source = _read_export_source(folder)
        run = None
        with contextlib.suppress(KitError, OSError):  # Another user's run may be private.
            run = _find_exported_run(folder, source, outputs) if source else find_saving_run(folder)
        if run and run not in runs:
            runs.append(run)
            folders += run.initial_folders()
        elif source and not run:
            lost_runs.append(str(source["run"]))
    return runs, lost_runs


def _read_export_source(folder: Path) -> Mapping[str, object]:
    with contextlib.suppress(KitError, OSError, ValueError):  # `check_start` reports an unusable model.
        source = (read_json(folder / MODEL_CONFIG_FILE) or {}).get(SOURCE_KEY)
        if isinstance(source, dict) and "run" in source:
            return source
    return {}


def _find_exported_run(export: Path, source: Mapping[str, object], outputs: Outputs) -> SavedRun | None:
    """Find the run around its export, or else by name."""
    for folder in (*export.absolute().parents[:2], outputs.torchft / str(source["run"])):
        run = read_saved_run(folder)
        if run and (run.name, run.manifest.job_name) == (source["run"], source.get("name")):
            return run
    return None


def _seed(run: SavedRun) -> int:
    seed = str(run.value("debug.seed"))
    return int(seed) if seed != "None" else 0
