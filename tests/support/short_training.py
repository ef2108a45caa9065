"""Configure short runs of the trainer and read their results."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from launcher.common.events.event_types import Event
from tests.support.paths import REPOSITORY

CONFIG = REPOSITORY / "configs" / "debug-cpu.toml"
#: The length of the runs that the `trainer` fixture creates.
STEPS = 4
METHOD_FLAGS = {
    "hsdp": (),
    "local-sgd": ("--fault_tolerance.semi_sync_method=local_sgd", "--fault_tolerance.sync_steps=4"),
    "diloco": ("--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=4"),
}


def flushing_recorder(path: Path, *, replica: int = 0) -> Any:
    """Return a recorder that writes each event immediately, instead of in a background thread."""
    from launcher.train.runtime.recorder import Recorder

    class FlushingRecorder(Recorder):
        def record(self, event: Event) -> None:
            super().record(event)
            self.flush()

    return FlushingRecorder(str(path), replica=replica, rank=0, attempt=1)


def hashes_and_losses(folder: Path, name: str = "run") -> dict[int, tuple[str, float]]:
    """Return the weight hash and the loss of each step."""
    events = [json.loads(line) for line in (folder / f"{name}.jsonl").read_text().splitlines()]
    losses = {event["step"]: event["loss"] for event in events if event["kind"] == "metrics"}
    hashes = {event["step"]: event["hash"] for event in events if event["kind"] == "weights"}
    return {step: (hashes[step], losses[step]) for step in hashes}
