"""Decide which checkpoints must be kept. The ranks, the uploader and `launcher clean` all ask `reason_to_keep`.

Each checkpoint carries its own protection: a pin if another run starts from it, a lock while it is exported, and a
mark if its loss was near the run's best. The latest marked checkpoint is the one to roll back to. In healthy training,
that is also the latest checkpoint, so it needs no additional space.
"""

from __future__ import annotations

import contextlib
import math
import os
import statistics
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from launcher.checkpoints import on_disk
from launcher.common.errors import UsageError
from launcher.common.files import exists_in_listing
from launcher.common.locks import hold_shared_lock, is_lock_shared
from launcher.common.logs import ignore_errors, logger
from launcher.run.loss_trend import MIN_LOSSES, SPIKE_FRACTION, WINDOW_LOSSES

#: Marks a checkpoint whose loss level was within `GOOD_LOSS_MARGIN` of the run's best, and contains that best level.
BEST_LOSS_FILE = "best-loss"
GOOD_LOSS_MARGIN = 0.025
#: Version 2.0.0 and older marked only the last checkpoint before a loss spike, with the second file.
GOOD_MARKERS = (BEST_LOSS_FILE, ".held")


class Survivors(NamedTuple):
    """The intact checkpoints that supersede a run's others."""

    latest: Path | None = None
    last_good: Path | None = None


def find_survivors(folder: Path, find_problem: on_disk.FindProblem | None = None) -> Survivors:
    """Select the checkpoints to resume from and to roll back to. Raises OSError if one cannot be read."""
    find_problem = find_problem or on_disk.checkpoint_problem
    latest, _ = on_disk.latest_intact_checkpoint(folder, find_problem)
    if latest is None:
        return Survivors()
    for step, path in reversed(on_disk.list_checkpoints(folder)):
        if step <= on_disk.step_in_name(latest) and _is_marked(path) and (path == latest or not find_problem(path)):
            return Survivors(latest, path)
    return Survivors(latest)


def _is_marked(checkpoint: Path) -> bool:
    with ignore_errors(FileNotFoundError, NotADirectoryError):  # Another process may be pruning.
        return not set(os.listdir(checkpoint)).isdisjoint(GOOD_MARKERS)
    return False


def mark_if_good(part: Path, step: int, step_losses: Iterable[tuple[int, float]]) -> None:
    """Mark the unfinished checkpoint of ``step`` if its recent losses are near the best.

    The weights are worth saving without the mark, so errors are ignored.
    """
    losses = [loss for at, loss in step_losses if step - WINDOW_LOSSES < at <= step]
    if not losses or not all(map(math.isfinite, losses)):
        return
    level = statistics.median(losses)
    has_just_jumped = losses[-1] > level + SPIKE_FRACTION * abs(level)
    with ignore_errors(OSError):
        best = _read_best_level(part.parent)
        if best is None or (level < best and len(losses) >= MIN_LOSSES):  # A few losses may be low by chance.
            best = level
        if level <= best + GOOD_LOSS_MARGIN * abs(best) and not has_just_jumped:
            (part / BEST_LOSS_FILE).write_text(f"{best!r}\n")


def _read_best_level(folder: Path) -> float | None:
    for _, path in reversed(on_disk.list_checkpoints(folder)):
        if exists_in_listing(path / BEST_LOSS_FILE):
            with ignore_errors(ValueError):  # A full disk can leave the file empty.
                return float((path / BEST_LOSS_FILE).read_text())
    return None


@contextlib.contextmanager
def keep_while_reading(checkpoint: Path) -> Iterator[None]:
    """Protect a checkpoint for the duration of a block. This needs no permission to write."""
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(hold_shared_lock(checkpoint / on_disk.METADATA_FILE))
        except FileNotFoundError:
            raise UsageError(f"{checkpoint} has just been deleted: choose another checkpoint") from None
        yield


def lasting_protection(step: int, checkpoint: Path, keep_every: int) -> str:
    """Return why a checkpoint is kept whatever its run saves later, or ""."""
    if keep_every and step % keep_every == 0:
        return f"permanent (--keep-every {keep_every})"
    if exists_in_listing(checkpoint / on_disk.PIN_MARKER):
        return f"pinned by its {on_disk.PIN_MARKER} file"
    return ""


def reason_to_keep(step: int, checkpoint: Path, survivors: Survivors, keep_every: int) -> str:
    """Return why nothing may delete a checkpoint now, or ""."""
    if checkpoint == survivors.latest:
        return "the latest intact checkpoint"
    if protection := lasting_protection(step, checkpoint, keep_every):
        return protection
    if checkpoint == survivors.last_good:
        return "the last one with a loss near the run's best"
    with ignore_errors(OSError):  # The checkpoint is incomplete, or this user cannot delete it either.
        if is_lock_shared(checkpoint / on_disk.METADATA_FILE):
            return "an export is reading it"
    return ""


def removable_checkpoints(
    folder: Path, keep: int, keep_every: int, *, unsaved_step: int | None = None
) -> Iterator[tuple[int, Path]]:
    """Yield the step and path of each checkpoint that may be pruned.

    Args:
        folder: The run's checkpoint folder.
        keep: Number of latest checkpoints to keep. 0 or a negative value keeps all.
        keep_every: Also keep checkpoints whose step is a multiple of this value, unless it is 0.
        unsaved_step: A step that counts toward ``keep`` although its save has not succeeded yet.
    """
    saved = dict(on_disk.list_checkpoints(folder)) if keep > 0 else {}
    steps = sorted(saved if unsaved_step is None else {*saved, unsaved_step})
    older = [(step, saved[step]) for step in steps[:-keep] if step in saved]
    if not older:
        return
    try:
        survivors = find_survivors(folder)
    except OSError as error:
        logger.warning(f"old checkpoints were not removed, because the latest one cannot be read: {error}")
        return
    if survivors.latest is None and steps != sorted(saved):  # Nothing would remain if that save failed.
        return

    for step, path in older:
        if not reason_to_keep(step, path, survivors, keep_every):
            yield step, path
