"""Replay recorded logs as standalone files."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from launcher.common.timestamps import time_in
from launcher.monitor.display.run_metrics import run_to_json
from launcher.monitor.watcher import Watcher
from tests.support.recorded_logs import unpacked

SCENE = unpacked("kill-replica")
LIGHTHOUSE, GROUPS = SCENE / "lighthouse.log", sorted(SCENE.glob("tft-*.out"))
NOW = 1795185106.0  # 2026-11-20 14:31:46


def seen(lighthouse: Path | None, *others: Path) -> dict[str, Any]:
    with Watcher.for_log_files(lighthouse, others) as watcher:
        watcher.poll(final=True)
        return run_to_json(watcher.snapshot(), watcher.update_findings())


@pytest.fixture(scope="module")
def right() -> dict[str, Any]:
    return seen(LIGHTHOUSE, *GROUPS)


def stamped(line: str, zone: str = "") -> str:
    """The time of a line; of one without a time, any."""
    t = time_in(line[:80]) or NOW
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(t)) + zone


def exact(line: str) -> str:
    """The same to the nanosecond, as containers have it."""
    t = time_in(line[:80]) or NOW
    return f"{stamped(line)}{t % 1:.9f}Z".replace("0.", ".", 1)
