"""Configure short runs of the trainer and read their results."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.paths import REPOSITORY

CONFIG = REPOSITORY / "configs" / "debug-cpu.toml"
#: Steps of the short runs that `trainer` makes.
STEPS = 4


def recorder(path: Path, *, replica: int = 0) -> Any:
    """A recorder whose events a test can read at once. The usual one writes them a moment later."""
    from launcher.train.recorder import Recorder

    class Prompt(Recorder):
        def record(self, kind: str, **fields: Any) -> None:
            super().record(kind, **fields)
            self.flush()

    return Prompt(str(path), replica=replica, rank=0, attempt=1)


def result(folder: Path, name: str = "run") -> dict[int, tuple[str, float]]:
    """Hash of the weights after each step, and its loss."""
    events = [json.loads(line) for line in (folder / f"{name}.jsonl").read_text().splitlines()]
    losses = {event["step"]: event["loss"] for event in events if event["kind"] == "metrics"}
    hashes = {event["step"]: event["hash"] for event in events if event["kind"] == "weights"}
    return {step: (hashes[step], losses[step]) for step in hashes}
