"""Replay recorded logs as standalone files."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from launcher.common.timestamps import time_in
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.run_metrics import run_to_json
from launcher.tracking.watcher import Watcher
from tests.support.recorded_logs import unpack_recording

LOG_DIR = unpack_recording("kill-replica")
LIGHTHOUSE_LOG, GROUP_LOGS = LOG_DIR / "lighthouse.log", sorted(LOG_DIR.glob("tft-*.out"))
NOW = 1795185106.0  # 2026-11-20 14:31:46


def status_from_logs(lighthouse: Path | None, *others: Path) -> dict[str, Any]:
    with Watcher.for_log_files(lighthouse, others) as watcher:
        watcher.poll(final=True)
        return run_to_json(watcher.snapshot(), diagnose(watcher.snapshot()))


def iso_timestamp(line: str, zone: str = "") -> str:
    """Return the time of a log line in ISO format, or `NOW` if the line has no time."""
    t = time_in(line[:80]) or NOW
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(t)) + zone


def nanosecond_timestamp(line: str) -> str:
    """Return the time of a log line with nanoseconds, as container runtimes write it."""
    t = time_in(line[:80]) or NOW
    return f"{iso_timestamp(line)}{t % 1:.9f}Z".replace("0.", ".", 1)
