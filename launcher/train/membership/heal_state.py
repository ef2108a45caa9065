"""The callbacks through which a heal reads the state of one rank and overwrites that of another."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

import torch

from launcher.common.events.event_types import DamagedEvent, HealEvent
from launcher.train.gradients.shards import local_shard
from launcher.train.models.replica_model import ReplicaModel
from launcher.train.runtime.recorder import Recorder
from launcher.train.step.save_schedule import CheckpointSchedule


@dataclass
class HealState:
    """Provides this rank's state to a healing group, and loads the state that this rank receives."""

    model: ReplicaModel
    saves: CheckpointSchedule
    recorder: Recorder
    settings_digest: int
    current_step: Callable[[], int]
    exit_on_mismatch: Callable[[], NoReturn]
    local_progress: Callable[[], dict[str, int]]
    adopt_progress: Callable[[dict[str, Any]], None]
    heals: int = 0
    """Number of states that this rank has loaded."""

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's live state shards and their origin, to send to a healing group."""
        shards = [local_shard(tensor) for tensor in self.model.state()]
        origin = {"lineage": self.saves.lineage, "replica": self.recorder.replica, "settings": self.settings_digest}
        return {"shards": shards, **origin, **self.local_progress()}

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Copy a peer's state into the model and optimizer and record the heal, or exit if the settings differ.

        On a GPU, this also clears ``state`` to free its memory.
        """
        if state["settings"] != self.settings_digest:
            self.exit_on_mismatch()
        source = state["replica"]
        self._copy_state(state)
        self.adopt_progress(state)
        self.saves.lineage = state["lineage"]
        self.heals += 1

        if self.model.device.type != "cpu":
            torch.accelerator.synchronize()  # Wait for the copies before freeing their source.
            state.clear()
            torch.accelerator.empty_cache()  # Make the memory of the received tensors available to NCCL.
        self.recorder.record(HealEvent(step=self.current_step(), source=source))

    def _copy_state(self, state: dict[str, Any]) -> None:
        """Copy the received shards into the model and optimizer state."""
        for tensor, received in zip(self.model.state(), state["shards"], strict=True):
            local_shard(tensor).copy_(received)

    def report_corruption(self, problem: str) -> None:
        """Log and record that a received state was corrupt. The transfer will be retried."""
        print(problem, flush=True)
        self.recorder.record(DamagedEvent(what="state", problem=problem))
