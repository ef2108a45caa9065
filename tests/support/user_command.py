"""Run a user's training script, inject faults into it and read its steps."""

from __future__ import annotations

import json
from pathlib import Path

from launcher.run import RunDir
from tests.support.paths import REPOSITORY

TRAINERS = REPOSITORY / "tests" / "trainers"
SCRIPT = TRAINERS / "like_nanogpt.py"


def steps(run: RunDir) -> dict[int, list[int]]:
    """Steps of each start. Rank 0 may be on any of two nodes."""
    found: dict[int, list[int]] = {}
    files = [run.events(0, node) for node in (0, 1)]
    for event in (json.loads(line) for file in files if file.exists() for line in file.read_text().splitlines()):
        if event["kind"] == "commit":
            found.setdefault(event["attempt"], []).append(event["step"])
    return dict(sorted(found.items()))


def hit(folder: Path, step: int, rank: int, number: int) -> None:
    """Have a rank send itself this signal at this step, once. (A signal from outside comes at another step each
    time.)"""
    (folder / f"hit.{step}.{rank}.{int(number)}").touch()
