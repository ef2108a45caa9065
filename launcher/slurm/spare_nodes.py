"""Query whether a job could give up some of its nodes."""

from __future__ import annotations

from collections.abc import Collection

from launcher.slurm.commands import Slurm
from launcher.slurm.job_requests import allows_exclusion
from launcher.slurm.slurm_records import is_compatible_node


def can_run_without(slurm: Slurm, task: str, unwanted: Collection[str], *, num_nodes: int) -> bool:
    """Query whether a task may use ``num_nodes`` suitable nodes, busy or idle, other than the ``unwanted`` ones."""
    excluded = {*slurm.excluded_nodes(task), *unwanted}
    if not allows_exclusion(slurm, task, excluded):
        return False
    nodes = slurm.nodes()
    if not nodes:  # With PrivateData=nodes, the remaining nodes cannot be counted.
        return True
    examples = [node for node in nodes if node.name in unwanted]
    available = [node for node in nodes if node.may_be_spare and node.name not in excluded]
    suitable = [node for node in available if any(is_compatible_node(node, example) for example in examples)]
    return len(suitable) >= num_nodes
