"""Run a user's training script, inject faults into it and read its steps."""

from __future__ import annotations

import json
from pathlib import Path

from launcher.run.directory import RunDir
from tests.support.paths import REPOSITORY

TRAINERS = REPOSITORY / "tests" / "trainers"
NANOGPT_SCRIPT = TRAINERS / "like_nanogpt.py"


def committed_steps(run: RunDir) -> dict[int, list[int]]:
    """Return the committed steps by attempt. Rank 0 may run on either of the first two nodes."""
    steps: dict[int, list[int]] = {}
    files = [run.events(0, node) for node in (0, 1)]
    for event in (json.loads(line) for file in files if file.exists() for line in file.read_text().splitlines()):
        if event["kind"] == "commit":
            steps.setdefault(event["attempt"], []).append(event["step"])
    return dict(sorted(steps.items()))


def schedule_signal(folder: Path, step: int, rank: int, signal_number: int) -> None:
    """Make a rank send itself a signal at this step, once. A signal from outside would arrive at a varying step."""
    (folder / f"hit.{step}.{rank}.{int(signal_number)}").touch()
