"""The checkpoints that a run has saved, loaded and uploaded."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from launcher.tracking.state.upload_progress import UploadProgress

#: Number of recent checkpoint steps to keep.
CHECKPOINTS_KEPT = 64


class SavedCheckpoint(NamedTuple):
    """The step of a checkpoint, and the Unix time at which it was saved or loaded."""

    step: int
    t: float
    is_loaded: bool = False
    """True if `t` is the time of a load, and the checkpoint was saved earlier, such as by another run."""


@dataclass(slots=True)
class CheckpointState:
    steps: deque[int] = field(default_factory=lambda: deque(maxlen=CHECKPOINTS_KEPT))
    """Steps of the most recent checkpoints."""
    latest: SavedCheckpoint | None = None
    """The latest checkpoint or, for a user's code, the latest save."""
    was_interrupted: bool = False
    """Whether a save of a user's code was interrupted. ``latest`` is then None until the next save."""
    step_after_save: int = 0
    """The training step that the run had reached when the latest checkpoint was complete."""
    failure: tuple[int, str] | None = None
    """The step and error if the latest checkpoint could not be saved, otherwise None."""
    has_pruned_early: bool = False
    """Whether the latest save filled the disk, and succeeded only by deleting old checkpoints first."""
    uploads: UploadProgress = field(default_factory=UploadProgress)
