"""Track checkpoint uploads from a run's events and detect overdue ones. This module performs no I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from launcher.common.errors import LAUNCHER
from launcher.common.events.event_types import CopiedEvent, CopyingEvent
from launcher.common.output import format_names
from launcher.run.manifest import Manifest

#: Age at which a checkpoint that is not uploaded becomes overdue: normally, and if the latest upload failed.
OVERDUE_SECONDS = 1800.0
OVERDUE_AFTER_FAILURE_SECONDS = 60.0
#: The uploader is presumed dead after this long without an event. This exceeds the transfer idle timeout.
UPLOADER_TIMEOUT_SECONDS = 1000.0
#: Clocks differ between hosts, so an upload event may be timestamped up to this long before its save event.
CLOCK_SKEW_SECONDS = 60.0


@dataclass(slots=True)
class UploadProgress:
    """Tracks from a run's events which checkpoints await upload to object storage, and warns about overdue ones.

    Times are Unix seconds.
    """

    pending: dict[int, float] = field(default_factory=dict)
    """Save time of each checkpoint that exists only on disk, by step."""
    uploaded: dict[int, float] = field(default_factory=dict)
    """Upload time of each uploaded checkpoint, by step."""
    problem: str = ""
    """Error from the latest uploader event, or "" if it reported none."""
    last_event_at: float = 0.0
    """Time of the latest uploader event."""

    def record_save(self, manifest: Manifest, step: int, t: float) -> None:
        was_uploaded = t < self.uploaded.get(step, -math.inf) + CLOCK_SKEW_SECONDS
        if manifest.storage and not was_uploaded:
            self.pending[step] = t

    def record_upload_event(self, manifest: Manifest, event: CopyingEvent | CopiedEvent) -> None:
        """Update the status from an uploader event.

        Uploads to other addresses, which a user can request manually, do not count.
        """
        if isinstance(event, CopiedEvent):
            if event.address != manifest.storage:
                return
            step = int(event.step)
            self.uploaded[step] = event.t
            self.pending.pop(step, None)
        self.last_event_at = event.t
        self.problem = event.problem if isinstance(event, CopyingEvent) else ""

    def overdue_warning(self, manifest: Manifest, now: float) -> str | None:
        """Return a warning if an upload is overdue. Uploads continue after the run finishes."""
        max_age = OVERDUE_AFTER_FAILURE_SECONDS if self.problem else OVERDUE_SECONDS
        if not self.pending or now - min(self.pending.values()) < max_age:
            return None

        is_uploading = not self.problem and now - self.last_event_at <= UPLOADER_TIMEOUT_SECONDS
        if is_uploading and len(self.pending) == 1:  # A large checkpoint is slow, but uploads are keeping up.
            return None

        steps = format_names(map(str, sorted(self.pending)))
        return (
            f"some checkpoints are not yet uploaded to {manifest.storage} (steps {steps}): "
            f"{self._overdue_reason(manifest, now)}. They stay on disk until uploaded, so check the free space"
        )

    def _overdue_reason(self, manifest: Manifest, now: float) -> str:
        if now - self.last_event_at > UPLOADER_TIMEOUT_SECONDS:
            reason = f" ({self.problem})" if self.problem else ""
            return (
                f"the upload process stopped responding{reason}; run "
                f"`{LAUNCHER} upload {manifest.cli_argument}` to resume"
            )
        if self.problem:
            return f"{self.problem}. The upload is retried every few minutes"
        return "checkpoints are being saved faster than they can be uploaded"
