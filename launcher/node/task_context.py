"""Where an array task is: its run, its replica group and its nodes."""

from __future__ import annotations

from dataclasses import dataclass

from launcher.run import Manifest, RunDir
from launcher.settings import Settings
from launcher.slurm import Slurm


@dataclass(frozen=True, slots=True)
class TaskContext:
    """The place of an array task in its run."""

    settings: Settings
    run: RunDir
    manifest: Manifest
    replica: int
    nodes: tuple[str, ...]
    """All nodes of the task. The launcher runs on the first one."""
    task_id: str
    """Name of the task for Slurm's commands."""
    slurm: Slurm

    @property
    def survives_node_loss(self) -> bool:
        """Whether Slurm leaves the task its other nodes if one is lost."""
        manifest = self.manifest
        return not manifest.uses_torchft and manifest.min_nodes < manifest.nodes_per_group + self.settings.spare_nodes
