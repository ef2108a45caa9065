"""Keep the findings of a run up to date across the polls of a live monitor."""

from __future__ import annotations

from launcher.monitor.diagnosis.findings import Finding, diagnose
from launcher.tracking.watcher import Watcher


class LiveFindings:
    def __init__(self, watcher: Watcher) -> None:
        self._watcher = watcher
        self._findings: list[Finding] = []

    def update(self) -> list[Finding]:
        """Diagnose the run's problems at the watcher's latest poll."""
        briefly_unreadable = self._watcher.briefly_unreadable_sources()
        # A problem must not count as resolved only because its evidence cannot be read for a moment.
        previous = self._findings if briefly_unreadable else []
        findings = []
        for finding in diagnose(self._watcher.snapshot(), previous):
            is_premature = finding.kind in ("monitor_blind", "log_unreadable") and finding.what in briefly_unreadable
            if not is_premature:
                findings.append(finding)
        self._findings = findings
        return findings
