"""Decide whether a save wrote only some of a checkpoint's files, by comparing it with the previous checkpoint.

A save is given as a mapping from each file to its role (see `launcher.extras.hooks.saved_files.classify_files`). Files
of different saves correspond if their paths differ only in numbers.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from launcher.extras.hooks.saved_files import CHECKPOINT_SUFFIXES, FULL, OPTIMIZER, PLAIN, SMALL, WEIGHTS, path_pattern

Roles = Mapping[str, str]


def state_file_patterns(save: Roles) -> set[str]:
    """Return the path patterns of a save's weight and optimizer files."""
    return {path_pattern(path) for path, role in save.items() if role not in (SMALL, PLAIN)}


def is_best_copy(path: str, tensor_files: Collection[str]) -> bool:
    """Guess whether ``path`` belongs to a copy of the best model.

    Such a copy is saved only after some validations. A directory that holds all ``tensor_files`` is the output
    directory, as in ``runs/best-lr/model.pt``, so its name does not count.
    """
    folder, name = os.path.split(path)
    if "best" in name:
        return True
    return "best" in os.path.basename(folder) and not all(file.startswith(f"{folder}/") for file in tensor_files)


def without_best(*saves: Roles) -> Iterator[Roles]:
    """Yield each save without its best-model copies, unless they are its only state."""
    tensor_files = [path for save in saves for path, role in save.items() if role != PLAIN]
    for save in saves:
        regular = {path: role for path, role in save.items() if not is_best_copy(path, tensor_files)}
        yield regular if state_file_patterns(regular) else save


def is_same_series(written: Roles, previous: Roles) -> bool:
    """Guess whether ``written`` belongs to the next version of ``previous``."""
    written, previous = without_best(written, previous)
    folders = set(map(os.path.dirname, previous))
    # In a separate directory, even a small tensor file identifies the checkpoint.
    moved = {
        path_pattern(path) for path, role in written.items() if role == SMALL and os.path.dirname(path) not in folders
    }
    return bool(
        state_file_patterns(written) & state_file_patterns(previous) or moved & set(map(path_pattern, previous))
    )


def lacks_files(written: Roles, previous: Roles) -> bool:
    """Guess whether ``written`` lacks a needed file that ``previous`` had.

    Logs, metrics and additional copies of the model are not needed: a script may write them much later, or not at all.
    """
    written, previous = without_best(written, previous)
    have, want = (Counter(map(path_pattern, save)) for save in (written, previous))
    roles = set(written.values()) - {SMALL, PLAIN}
    state = [Path(path) for path, role in previous.items() if role not in (SMALL, PLAIN)]
    state_folders = {str(path.parent) for path in state}
    # Directories such as `step-20`, which hold only the previous checkpoint.
    own_folders = {folder for path in state for folder in path.parents}
    own_folders -= {folder for path in written for folder in Path(path).parents}
    folders = {os.path.dirname(path) for path in written}
    folder_patterns = set(map(path_pattern, folders))

    def is_needed(path: str, role: str) -> bool:
        folder, name = os.path.split(path)
        is_elsewhere = folder not in state_folders and own_folders.isdisjoint(Path(path).parents)
        if is_elsewhere and not name.endswith(CHECKPOINT_SUFFIXES):
            return "latest" in name  # Any other such file is output, such as a sample or a prediction.
        if folder not in folders and path_pattern(folder) in folder_patterns:
            return True  # Each checkpoint has its own directory.
        if role == PLAIN:
            return "latest" in name
        if have[path_pattern(path)]:
            return True  # Another shard of this file was written.
        if role == WEIGHTS:
            return FULL not in roles and roles != {WEIGHTS, OPTIMIZER}
        if role == SMALL:  # Scheduler or RNG state, for example.
            return OPTIMIZER in roles and FULL not in roles
        return role == OPTIMIZER and roles != {FULL}

    lacking = want - have
    return any(path_pattern(path) in lacking and is_needed(path, role) for path, role in previous.items())
