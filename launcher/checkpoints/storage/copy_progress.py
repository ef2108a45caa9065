"""What the events of a run say of its copies in object storage, and whether they are late. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from launcher.common.errors import LAUNCHER
from launcher.common.events import Event
from launcher.run import Manifest

#: Seconds after which a checkpoint should be in object storage; if a copy has failed, the same until a person hears of
#: it.
OVERDUE_SECONDS = 1800.0
OVERDUE_AFTER_FAILURE_SECONDS = 60.0
#: Seconds without a word after which nobody copies them: more than a copy may take for its next part.
UPLOADER_TIMEOUT_SECONDS = 1000.0
#: A copy may be told so many seconds before the checkpoint itself: the clocks of two machines differ.
CLOCK_SKEW_SECONDS = 60.0
#: Steps of late copies that are named.
MAX_LISTED_STEPS = 5


@dataclass(slots=True)
class UploadProgress:
    """Which checkpoints were copied to object storage. Times are Unix seconds."""

    pending: dict[int, float] = field(default_factory=dict)
    """Steps of checkpoints that are only on the disk, and since when."""
    uploaded: dict[int, float] = field(default_factory=dict)
    """Steps of those that were copied, and when."""
    problem: str = ""
    """Why the last copy has failed; empty: it has not."""
    last_event_at: float = 0.0
    """When who copies them was last heard of."""

    def record_save(self, manifest: Manifest, step: int, t: float) -> None:
        was_copied = t < self.uploaded.get(step, -math.inf) + CLOCK_SKEW_SECONDS
        if manifest.storage and not was_copied:
            self.pending[step] = t

    def record_upload_event(self, manifest: Manifest, event: Event) -> None:
        """A checkpoint is being copied, was copied, or that has failed. A person may have had it copied to another
        place, too."""
        if event.kind == "copied":
            if event.get("address") != manifest.storage:
                return
            step = int(event.get("step"))
            self.uploaded[step] = event.t
            self.pending.pop(step, None)
        self.last_event_at = event.t
        self.problem = event.get("problem", "")

    def overdue_warning(self, manifest: Manifest, now: float) -> str:
        """What a person should know of those that are not there yet; empty: nothing. They also go on after the end of
        the run."""
        patience = OVERDUE_AFTER_FAILURE_SECONDS if self.problem else OVERDUE_SECONDS
        if not self.pending or now - min(self.pending.values()) < patience:
            return ""

        goes_on = not self.problem and now - self.last_event_at <= UPLOADER_TIMEOUT_SECONDS
        if goes_on and len(self.pending) == 1:  # a large one takes long, and is done before the next one
            return ""

        steps = ", ".join(map(str, sorted(self.pending)[:MAX_LISTED_STEPS]))
        more = ", …" if len(self.pending) > MAX_LISTED_STEPS else ""
        return (
            f"{manifest.storage} does not have the checkpoints of all steps yet ({steps}{more}): "
            f"{self._overdue_reason(manifest, now)}. They stay on the disk until it has them: see that there is free space"
        )

    def _overdue_reason(self, manifest: Manifest, now: float) -> str:
        if now - self.last_event_at > UPLOADER_TIMEOUT_SECONDS:
            reason = f" ({self.problem})" if self.problem else ""
            return f"nobody copies them any more{reason}, and `{LAUNCHER} upload {manifest.run}` does"
        if self.problem:
            return f"{self.problem}. It is tried again every few minutes"
        return "they are copied more slowly than they are written"
