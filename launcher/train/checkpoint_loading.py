"""Choose which of a run's own checkpoints to continue from, without taking a passing fault for corruption.

A stale view of the file system, an I/O error and a lack of memory all look like a damaged checkpoint. Therefore:

1. Only a wrong checksum or forbidden metadata makes the first attempt fall back to an earlier checkpoint.
2. A checkpoint is renamed only if an earlier one has loaded, and it still fails afterwards.
3. If none loads, nothing changes.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

import torch.distributed as dist

from launcher.checkpoints.on_disk import checkpoint_problem, list_checkpoints
from launcher.common.events.event_types import DamagedEvent, Event, HealEvent, LoadedEvent
from launcher.common.logs import ignore_errors
from launcher.train.checkpoint import CorruptCheckpointError, UnreadableCheckpointError, verify
from launcher.train.quorum.collectives import broadcast_from_rank_0

T = TypeVar("T")


def list_candidates(folder: Path, saved_step: int) -> list[Path]:
    """Return the run's checkpoints, latest first, including that of ``saved_step`` if it has disappeared."""
    checkpoints = list_checkpoints(folder)
    paths = [path for _, path in reversed(checkpoints)]
    is_latest_missing = saved_step > max((step for step, _ in checkpoints), default=0)
    return [folder / f"step-{saved_step}", *paths] if is_latest_missing else paths


def has_failed_before(events: Sequence[Event], step: int) -> bool:
    """Return True if a group has failed to read the checkpoint of ``step`` since it last received any weights."""
    for event in reversed(events):
        if isinstance(event, LoadedEvent | HealEvent):
            return False
        if isinstance(event, DamagedEvent) and event.step == step:
            return True
    return False


def read_latest(
    candidates: Sequence[Path], read: Callable[[Path], T], report: Callable[[Path, str], None], *, is_retry: bool
) -> tuple[Path, T]:
    """Return the first of ``candidates`` that ``read`` accepts, and its result. All ranks must call this.

    Args:
        report: Receives each checkpoint that fails, and its problem.
        is_retry: True if an earlier attempt has already failed to read the latest checkpoint.

    Raises:
        UnreadableCheckpointError: The latest checkpoint's error, if it needs another attempt or if none is readable.
    """
    failed: dict[Path, UnreadableCheckpointError] = {}
    for path in candidates:
        try:
            _require_files(path)
            result = read(path)
            break
        except UnreadableCheckpointError as error:
            report(path, str(error))
            may_fall_back = is_retry or isinstance(error, CorruptCheckpointError)
            if not may_fall_back:
                raise
            failed[path] = error
    else:
        raise failed[candidates[0]]

    for later in failed:
        if _is_intact(later):  # The fault ended in the meantime.
            return later, read(later)
        _set_aside(later)
    return path, result


def _require_files(checkpoint: Path) -> None:
    if problem := broadcast_from_rank_0(lambda: _find_problem(checkpoint)):
        raise UnreadableCheckpointError(problem)


def _find_problem(checkpoint: Path) -> str | None:
    try:
        return checkpoint_problem(checkpoint)
    except (OSError, MemoryError) as error:
        return f"{checkpoint} cannot be read: {error!r}"


def _is_intact(checkpoint: Path) -> bool:
    try:
        _require_files(checkpoint)
        verify(checkpoint)
    except UnreadableCheckpointError:
        return False
    return True


def _set_aside(checkpoint: Path) -> None:
    """Rename a damaged checkpoint, so that its step can be saved again."""
    if dist.get_rank() == 0:
        with ignore_errors(OSError):  # Another group renamed it first, or the disk is read-only.
            taken = os.listdir(checkpoint.parent)
            name = f"{checkpoint.name}.damaged"
            while name in taken:  # An earlier save of this step was damaged too.
                name += ".damaged"
            checkpoint.rename(checkpoint.with_name(name))
