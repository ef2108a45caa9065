"""The context of an array task: its run, its replica group and its nodes."""

from __future__ import annotations

from dataclasses import dataclass, field

from launcher.common.errors import KitError
from launcher.common.logs import logger
from launcher.config.settings import Settings
from launcher.run.directory import RunDir
from launcher.run.manifest import Manifest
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
    excluded_nodes: set[str] = field(default_factory=set)
    """The task's nodes that failed or stopped responding. Later attempts avoid them if the task survives node loss."""

    @property
    def survives_node_loss(self) -> bool:
        manifest = self.manifest
        return not manifest.uses_torchft and manifest.min_nodes < manifest.nodes_per_group + self.settings.spare_nodes

    def remaining_nodes(self) -> list[str]:
        """Return the nodes on which the task can still train.

        With ``--no-kill``, a task survives the loss of nodes, which may include the launcher's own node. Any other task
        gets all of `nodes`, even excluded ones.
        """
        nodes = list(self.nodes)
        if not self.survives_node_loss:
            return nodes
        try:
            nodes = self.slurm.allocated_nodes(self.task_id)
        except KitError as error:
            logger.warning(f"could not check for lost nodes: {error}")
        return [name for name in nodes if name not in self.excluded_nodes]
