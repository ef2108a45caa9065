"""Keep a run that loads only a checkpoint's weights from repeating the samples that trained them."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from launcher.common.errors import KitError
from launcher.config import flag_lists
from launcher.config.config_type import JobConfig
from launcher.config.extra_fields import is_resume_or_replay
from launcher.data.identity import inspect_dataset
from launcher.data.mix import parse_mix
from launcher.preflight.data_rules import has_trained_on
from launcher.preflight.saved_run import DEFAULT_SEQ_LEN, SavedRun, find_saving_run


class NewSeed(NamedTuple):
    """The flag that reshuffles the data, and the plan's note on it."""

    flag: str
    note: str


def choose_new_seed(config: JobConfig, user_flags: Sequence[str]) -> NewSeed | None:
    """Choose an unused seed if a run that trained the initial weights read one of the datasets in the same order.

    The seed overrides the config file's, which the stages usually share, but not a flag.
    """
    has_seed_flag = "debug.seed" in flag_lists.flags_by_field(user_flags)
    if has_seed_flag or not config.checkpoint.initial_load_path or is_resume_or_replay(config):
        return None
    runs = _find_training_runs(Path(config.checkpoint.initial_load_path))
    for run in runs:
        seq_len = int(run.value("training.seq_len", DEFAULT_SEQ_LEN))
        has_same_order = (seq_len, _seed(run)) == (config.training.seq_len, config.debug.seed or 0)
        if has_same_order and (shared := _shared_datasets(config, run)):
            seed = min(set(range(len(runs) + 1)).difference(map(_seed, runs)))
            note = (
                f"{run.name} has read {', '.join(shared)} in the order of seed {_seed(run)}, so this run reshuffles "
                f"its data with debug.seed {seed}"
            )
            return NewSeed(f"--debug.seed={seed}", note)
    return None


def _shared_datasets(config: JobConfig, run: SavedRun) -> list[str]:
    with contextlib.suppress(ValueError):  # `check_start` reports an unusable dataset.
        parts = parse_mix(config.training.dataset, config.training.dataset_path)
        return [part.name for part in parts if has_trained_on(run, inspect_dataset(part.path)[0])]
    return []


def _find_training_runs(checkpoint: Path) -> list[SavedRun]:
    """Return the run that saved ``checkpoint``, and its predecessors."""
    runs: list[SavedRun] = []
    folders = [checkpoint]
    for folder in folders:
        with contextlib.suppress(KitError):  # Another user's run may be private.
            run = find_saving_run(folder)
            if run and run not in runs:
                runs.append(run)
                folders += run.initial_folders()
    return runs


def _seed(run: SavedRun) -> int:
    seed = str(run.value("debug.seed"))
    return int(seed) if seed != "None" else 0
