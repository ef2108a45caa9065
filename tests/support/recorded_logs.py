"""Unpack the logs of recorded failures."""

from __future__ import annotations

import functools
import json
import tarfile
import tempfile
from pathlib import Path

from launcher.common.timestamps import time_in
from tests.support.paths import FIXTURES

_SCENES = tempfile.TemporaryDirectory(prefix="tft-scenes-")


@functools.cache
def unpacked(scene: str) -> Path:
    """The logs of a recorded failure."""
    folder = Path(_SCENES.name) / scene
    unpack(FIXTURES / f"{scene}.tar.xz", folder)
    return folder


def unpack(archive: Path, folder: Path) -> None:
    """``extractall(filter="data")``, which Python 3.11.2 of Debian 12 does not have."""
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(folder)


def timed(path: Path) -> list[tuple[float, str]]:
    """The lines of a log, each with the time at which it was written."""
    now = 0.0
    lines = []
    for line in path.read_text().splitlines(keepends=True):
        event = json.loads(line) if path.suffix == ".jsonl" else {}
        now = max(now, event.get("t") or time_in(line[:150]) or 0.0)
        lines.append((now, line))
    return lines
