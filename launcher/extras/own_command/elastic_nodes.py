"""Change the nodes of a command that has spare nodes or a range of node counts.

After a node fails, the command restarts on the nodes that remain.

To grow, the job releases its nodes after a checkpoint and is requeued. Slurm then starts it on the free nodes.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Sequence
from dataclasses import replace

from launcher.common.errors import KitError
from launcher.common.events import launcher_log
from launcher.common.events.event_types import GrowEvent, RecordEvent
from launcher.common.logs import logger
from launcher.common.protocol.exit_causes import Next
from launcher.extras.own_command.saves import saved_checkpoints
from launcher.node.task_context import TaskContext
from launcher.replica_group.outcomes import Recovery
from launcher.replica_group.restart_policy import load_failures
from launcher.slurm.job_requests import allows_placement
from launcher.slurm.slurm_records import is_compatible_node

#: Interval between checks for a new checkpoint.
POLL_INTERVAL_SECONDS = 5.0
#: Minimum time between requeues to grow. Slurm may withhold free nodes, for example because of an account limit.
GROW_RETRY_INTERVAL_SECONDS = 6 * 3600.0


def drop_failed_nodes(context: TaskContext, recovery: Recovery, remaining_nodes: Sequence[str]) -> Recovery:
    """Adjust a recovery to restart on the task's healthy nodes, if there are enough.

    A node that the restart policy would move away from is added to ``context.excluded_nodes`` instead.
    """
    decision = recovery.decision
    failed_node = recovery.record.host
    launcher_node = context.nodes[0]
    moves_without_resize = decision.next is Next.ELSEWHERE and not decision.nodes
    if moves_without_resize and failed_node != launcher_node:
        context.excluded_nodes.add(failed_node)
    elif decision.next is not Next.HERE:
        return recovery

    if launcher_node not in remaining_nodes:
        why = f"lost the launcher's node {launcher_node}"
        return replace(recovery, decision=replace(decision, next=Next.ELSEWHERE, why=why))

    needed = max([context.manifest.min_nodes, *(failure.checkpoint_nodes for failure in recovery.history)])
    usable = [name for name in remaining_nodes if name not in context.excluded_nodes]
    if len(usable) < needed:
        why = f"requires {needed} nodes but has {len(usable)}"
        return replace(recovery, decision=replace(decision, next=Next.ELSEWHERE, why=why))

    why = decision.why if failed_node in usable else f"without {failed_node}"
    return replace(
        recovery,
        decision=replace(decision, next=Next.HERE, why=why),
        nodes=tuple(usable[: context.manifest.nodes_per_group]),
    )


def grow_when_nodes_free(context: TaskContext, attempt: int, record_event: RecordEvent, stop: threading.Event) -> None:
    """Wait for idle nodes after a new checkpoint, and then signal this process to requeue."""
    if not may_grow(context):
        return
    last_step = _latest_checkpoint_step(context, attempt)
    while not stop.wait(POLL_INTERVAL_SECONDS):
        step = _latest_checkpoint_step(context, attempt)
        if step <= last_step:
            continue
        last_step = step
        try:
            free = free_nodes(context)
            if free and context.slurm.is_private("jobs"):
                logger.info(
                    f"not growing to {', '.join(free)}: a job hidden by PrivateData=jobs could take all the nodes"
                )
                return
        except KitError as error:
            logger.warning(f"could not check for free nodes: {error}")
            continue
        if free:
            logger.info(f"restarting the command on more nodes: found {', '.join(free)} free")
            record_event(GrowEvent(nodes=free))
            os.kill(os.getpid(), signal.SIGUSR1)
            return


def may_grow(context: TaskContext) -> bool:
    """Return True if the job has fewer nodes than its maximum and may be requeued to get more."""
    manifest = context.manifest
    if context.run.is_local or not manifest.min_nodes <= len(context.nodes) < manifest.nodes_per_group:
        return False
    if any(failure.checkpoint_nodes for failure in load_failures(context.run.lease_dir(context.replica))):
        return False
    grow_times = [
        event.t
        for event in launcher_log.read_recent_events(context.run.events(context.replica))
        if isinstance(event, GrowEvent)
    ]
    return time.time() - max(grow_times, default=0.0) > GROW_RETRY_INTERVAL_SECONDS


def free_nodes(context: TaskContext) -> list[str]:
    """Return the idle nodes that the job could add, or [] if any job is pending."""
    slurm = context.slurm
    nodes = slurm.nodes()
    own = [node for node in nodes if node.name in context.nodes]
    excluded = slurm.excluded_nodes(context.task_id)
    if not own:
        return []

    free = []
    for node in nodes:
        is_available = node.state == "idle" and node.name not in excluded
        if is_available and all(is_compatible_node(node, allocated) for allocated in own):
            free.append(node.name)
    if not free or slurm.queued_arrays(["PENDING"]):
        return []
    # The job's reservation or constraint may rule out these nodes.
    return free if allows_placement(slurm, slurm.job_fields(context.task_id), f"--nodelist={free[0]}") else []


def _latest_checkpoint_step(context: TaskContext, attempt: int) -> int:
    return saved_checkpoints.latest_save(context.run, context.replica, attempt + 1).step
