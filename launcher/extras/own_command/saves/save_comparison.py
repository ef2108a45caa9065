"""Compare an interrupted save with the saves that the script finished.

Files of different saves correspond if their paths differ only in numbers.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from launcher.extras.hooks.saved_files import (
    DCP_METADATA,
    InterruptedSave,
    SaveRecord,
    file_identity,
    has_optimizer,
    is_inside,
    path_pattern,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """What an interrupted save lacks. Each path names the file of an earlier save, or one that was cut off."""

    is_complete: bool
    """Whether the save may be passed to the script as its latest checkpoint."""
    missing: Collection[str] = ()
    """The shards or optimizer state without which the save is unusable."""
    outdated: Collection[str] = ()
    """The files that the script always saves together with the written ones, but did not write this time."""
    not_overwritten: Collection[str] = ()
    """The outdated tensor files that the script saves under the same name each time."""


def compare(
    save: SaveRecord, cut_off: Collection[str], finished: Sequence[SaveRecord], interrupted: Sequence[InterruptedSave]
) -> Comparison:
    """Compare the intact files of ``save`` with the ``finished`` saves that wrote corresponding files.

    Args:
        cut_off: The files that the save began to write, but did not finish.
        interrupted: The earlier interrupted saves. Without a finished one, they show which files belong together.
    """
    patterns = _patterns(save.all_files)
    related = _most_similar(_patterns([*save.all_files, *cut_off]), save.nodes, finished)
    if not related:
        companions = [other.tensor_files for other in interrupted if patterns & _patterns(other.tensor_files)]
        return Comparison(
            is_complete=not cut_off and _is_self_contained(save.files),
            outdated={file for files in companions for file in files if path_pattern(file) not in patterns},
        )

    closest = min(reversed(related), key=lambda other: len(_lacking_files(save, other)))
    cut_off_parts = {file for file in cut_off if _is_part_of(file, save)}
    lacking = _lacking_files(save, closest) | cut_off_parts
    lacking_tensors = lacking & {*closest.files, *cut_off_parts}
    shards = {file for file in lacking_tensors if path_pattern(file) in patterns}
    has_all_tensors = bool(save.files) and not lacking_tensors and _indexes(save.files).issubset(save.files)
    is_resumable = any(map(has_optimizer, save.files))
    lacks_other_files = any(is_inside(tensors, map(os.path.dirname, lacking)) for tensors in closest.files)
    # A file without tensors may be only a validation result, which is no reason to lose the last checkpoint.
    has_alternative = all(os.path.lexists(file) and file_identity(file) == item for file, item in closest.files.items())

    always_saved = set.intersection(*(_patterns(other.all_files) for other in related))
    not_rewritten = always_saved - patterns
    outdated = {file for other in finished for file in other.all_files if path_pattern(file) in not_rewritten}
    # Megatron writes a checkpoint's index some steps after its shards.
    indexed = {file for file in outdated if not _indexes([file]).isdisjoint(save.files)}
    return Comparison(
        is_complete=has_all_tensors and not (lacks_other_files and has_alternative),
        missing=shards if is_resumable else lacking_tensors,
        outdated=outdated - indexed,
        not_overwritten=(outdated - indexed).intersection(*(other.files for other in related)),
    )


def _most_similar(patterns: set[str], nodes: int, finished: Sequence[SaveRecord]) -> list[SaveRecord]:
    """Return the saves that share the most ``patterns``, if any. A job with fewer nodes writes fewer shards."""
    shared = [(len(patterns & _patterns(other.all_files)), other) for other in finished if other.nodes == nodes]
    most = max((count for count, _ in shared), default=0)
    return [other for count, other in shared if count == most > 0]


def _is_self_contained(tensor_files: Collection[str]) -> bool:
    """Return True if the files show without a comparison that no part of their checkpoint is absent."""
    if indexes := _indexes(tensor_files):
        return indexes.issubset(tensor_files)
    return bool(tensor_files) and all(map(has_optimizer, tensor_files))


def _indexes(files: Collection[str]) -> set[str]:
    """Return the index files that complete the shards of distributed checkpoints among ``files``."""
    return {f"{os.path.dirname(file)}/{DCP_METADATA}" for file in files if file.endswith(".distcp")}


def _lacking_files(save: SaveRecord, earlier: SaveRecord) -> set[str]:
    """Return the numbered files of ``earlier`` to which no file of ``save`` corresponds.

    A file with a fixed name, such as `best.pt`, still exists, so the next attempt shows whether the script needs it.
    """
    written = Counter(map(path_pattern, save.all_files))
    earlier_patterns = _patterns(earlier.all_files)
    counterparts = [file for file in earlier.all_files if path_pattern(file) in written]
    successors = [file for file in save.all_files if path_pattern(file) in earlier_patterns]
    changed_numbers = _numbers(counterparts) - _numbers(successors)
    numbered = [file for file in earlier.all_files if _numbers([file]) & changed_numbers]
    expected = Counter(map(path_pattern, {*numbered, *counterparts}))
    return {file for file in numbered if written[path_pattern(file)] < expected[path_pattern(file)]}


def _is_part_of(file: str, save: SaveRecord) -> bool:
    """Return True if ``file`` is another shard of ``save``, or is in a directory that the save created for tensors."""
    folder = os.path.dirname(file)
    is_in_own_folder = folder in save.folders and folder in map(os.path.dirname, save.files)
    return is_in_own_folder or path_pattern(file) in _patterns(save.files)


def _patterns(files: Collection[str]) -> set[str]:
    return set(map(path_pattern, files))


def _numbers(files: Collection[str]) -> set[tuple[int, str]]:
    """Return each number in the paths, with its position among the numbers of its path."""
    return {number for file in files for number in enumerate(re.findall(r"\d+", file))}
