"""The context of an array task: its run, its replica group and its nodes."""

from __future__ import annotations

from dataclasses import dataclass

from launcher.config.settings import Settings
from launcher.run.directory import Manifest, RunDir
from launcher.slurm.commands import Slurm


@dataclass(frozen=True, slots=True)
class TaskContext:
    """The settings, run and Slurm allocation of one array task."""

    settings: Settings
    run: RunDir
    manifest: Manifest
    replica: int
    nodes: tuple[str, ...]
    """All nodes of the task. The launcher runs on the first node."""
    task_id: str
    """The task's ID, as used in Slurm commands."""
    slurm: Slurm

    @property
    def survives_node_loss(self) -> bool:
        """Whether the task runs a user's command without torchft and has spare nodes or can train on fewer nodes."""
        manifest = self.manifest
        return not manifest.uses_torchft and manifest.min_nodes < manifest.nodes_per_group + self.settings.spare_nodes
