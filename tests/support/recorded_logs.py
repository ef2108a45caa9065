"""Unpack the logs of recorded failures."""

from __future__ import annotations

import functools
import json
import tarfile
import tempfile
from pathlib import Path

from launcher.common.timestamps import time_in
from tests.support.paths import FIXTURES

_UNPACK_DIR = tempfile.TemporaryDirectory(prefix="tft-scenes-")


@functools.cache
def unpack_recording(name: str) -> Path:
    """Unpack the logs of a recorded failure once, and return their directory."""
    folder = Path(_UNPACK_DIR.name) / name
    unpack(FIXTURES / f"{name}.tar.xz", folder)
    return folder


def unpack(archive: Path, folder: Path) -> None:
    """Extract an archive like ``extractall(filter="data")``, which Debian 12's Python 3.11.2 lacks."""
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(folder)


def timestamped_lines(path: Path) -> list[tuple[float, str]]:
    """Return each line of a log with the time at which it was written."""
    now = 0.0
    lines = []
    for line in path.read_text().splitlines(keepends=True):
        event = json.loads(line) if path.suffix == ".jsonl" else {}
        now = max(now, event.get("t") or time_in(line[:150]) or 0.0)
        lines.append((now, line))
    return lines
