"""Send the alert about a lost lighthouse from a replica group, because the guardian may be lost with it."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from pathlib import Path

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import LAUNCHER, KitError
from launcher.common.events.launcher_log import log_error
from launcher.common.files import create_once, exists_in_listing
from launcher.lighthouse import LighthouseDir
from launcher.node.task_context import TaskContext
from launcher.run.directory import RunDir
from launcher.run.guardian_heartbeat import is_guardian_running

#: How long the lighthouse must be unreachable before the alert is sent.
OUTAGE_SECONDS = 60.0

SendAlert = Callable[[RunDir, str], None]
"""Sends a message about a run as the alert ``lighthouse_lost``."""


class OutageAlert:
    """Follows a launcher's connections to the lighthouse, and sends one alert per outage for the entire run."""

    def __init__(self, context: TaskContext, send: SendAlert) -> None:
        self._send = send
        self._context = context
        self._lock = threading.Lock()
        """The relay connects from several threads."""
        self._due_at: float | None = None
        """Monotonic time of the next attempt to send the alert, or None if the latest connection succeeded."""
        self._marker: Path | None = None
        """The file that this launcher created when it sent the alert for the current outage."""

    def on_connection(self, *, has_failed: bool) -> None:
        """Note the result of a connection, and start sending the alert after `OUTAGE_SECONDS` of failures."""
        with self._lock:
            now = time.monotonic()
            if not has_failed:
                marker, self._marker, self._due_at = self._marker, None, None
                if marker:
                    with contextlib.suppress(OSError):  # The lighthouse was not restarted, and may be lost again.
                        marker.unlink()
            elif self._due_at is None:
                self._due_at = now + OUTAGE_SECONDS
            elif now >= self._due_at:
                self._due_at = now + OUTAGE_SECONDS
                threading.Thread(target=self._send_unless_handled, daemon=True).start()

    def _send_unless_handled(self) -> None:
        """Send the alert, unless the run has ended, its guardian has survived, or another launcher has sent it."""
        run, node = self._context.run, self._context.nodes[0]
        with absorb("send the alert about the lighthouse", KitError, OSError):
            lighthouse = LighthouseDir.for_run(run, self._context.manifest)
            marker = run.outage_marker(lighthouse.latest_generation())
            if exists_in_listing(marker) or run.has_ended() or is_guardian_running(run, OUTAGE_SECONDS / 2):
                return
            if not create_once(marker, f"{node}\n"):
                return
            self._marker = marker
            message = (
                f"the lighthouse has been unreachable from {node} for a minute, and no guardian is running: all "
                "replica groups will block if one is lost. Restart it with "
                f"`{LAUNCHER} lighthouse up --detach --name {lighthouse.name}` (docs/guides/troubleshooting.md)"
            )
            log_error(message)
            self._send(run, message)
