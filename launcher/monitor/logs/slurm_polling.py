"""Asks Slurm how the tasks and nodes of a run are, and makes events of what is new in its answers."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator

from launcher.common.errors import KitError
from launcher.common.events import Event
from launcher.common.exit_causes import Cause
from launcher.common.files import probe_disk_full
from launcher.lighthouse.client import status_problem
from launcher.lighthouse.registry import LighthouseDir
from launcher.monitor.state.group_state import GroupState
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import ClusterStatus
from launcher.run import RunDir
from launcher.slurm import Slurm

#: Seconds that Slurm's answers may be old while all is well. It can wait a little longer that a node is drained.
IDLE_CACHE_SECONDS, NODE_CACHE_SECONDS = 30.0, 60.0


def query_cluster_status(run: RunDir, slurm: Slurm, seconds: float = 0.0) -> ClusterStatus:
    """What Slurm says of a run, whether its lighthouse answers, and whether its disk has room. Slurm's answer may be so
    many seconds old."""
    asked = time.time()
    about_tasks = slurm.with_shared_cache(seconds)
    about_nodes = slurm.with_shared_cache(seconds if seconds < IDLE_CACHE_SECONDS else NODE_CACHE_SECONDS)
    try:
        nodes = {} if run.is_local else {node.name: node for node in about_nodes.nodes()}
        answer = ClusterStatus(jobs=about_tasks.tasks(run), nodes=nodes)
    except (KitError, OSError) as error:  # the latter: the folder of the run is away
        answer = ClusterStatus(problem=str(error))

    may_run = bool(answer.problem) or any(job.is_active for job in answer.jobs)
    return answer._replace(
        queried_at=round(min(asked, about_tasks.oldest_query_time), 3),  # as it is written down
        lighthouse_error=_probe_lighthouse(run) if may_run else "",
        # Every node lists the folder of the run each second. On a network file system, a new file there has all of them
        # read the whole list again.
        disk_error=probe_disk_full(run.groups if os.path.isdir(run.groups) else run.path),
        moved_from=run.moved_from if may_run else "",
    )


def _probe_lighthouse(run: RunDir) -> str:
    """Why the lighthouse of a run does not answer; empty if it does, or if the files of the run are away.

    It may have moved since the run was submitted.
    """
    with contextlib.suppress(KitError, OSError):
        manifest = run.manifest()
        if not manifest.uses_torchft:
            return ""
        url, problem = LighthouseDir.for_run(run, manifest).locate(manifest.lighthouse)
        return problem or status_problem(url)
    return ""


# -- events ----------------------------------------------------------------------------------


def events_from_status(state: RunState, answer: ClusterStatus) -> Iterator[Event]:
    """New events that follow from the answer of Slurm."""
    yield from _requeue_events(state, answer)
    yield from _node_failure_events(state, answer)
    yield from _suspension_events(state, answer)


def _requeue_events(state: RunState, answer: ClusterStatus) -> Iterator[Event]:
    known = (GroupState.REQUEUED, GroupState.DONE)
    for job in answer.jobs:
        group = None if job.task is None else state.groups.get(job.task)
        if group is None or not group.attempt or group.state in known:
            continue
        if job.state == "PENDING" and group.latest_attempt.launched_at < answer.queried_at:
            yield Event(t=answer.queried_at, kind="queued", replica=job.task, fields={"reason": job.reason})


def _node_failure_events(state: RunState, answer: ClusterStatus) -> Iterator[Event]:
    """Nodes that are down or silent, and on which a lost group ran."""
    for incident in state.recent_incidents:
        nodes = [answer.nodes[name] for name in incident.nodes if name in answer.nodes]
        bad = next((node for node in nodes if not (node.is_up and node.is_responding)), None)
        if incident.recovered_at is not None or bad is None:
            continue

        # A node that could still tell of the end of a group has not caused it by its silence.
        was_cut_off = not bad.is_responding and incident.ended_at is None
        is_known = any(sign.cause is Cause.NODE_UNREACHABLE for sign in incident.evidence)
        if not incident.host or (was_cut_off and not is_known):
            fields = {"host": bad.name, "state": bad.state, "silent": was_cut_off}
            yield Event(t=answer.queried_at, kind="node", replica=incident.replica, fields=fields)


def _suspension_events(state: RunState, answer: ClusterStatus) -> Iterator[Event]:
    """Lost groups whose tasks Slurm has stopped, to let other jobs run."""
    suspended = [job for job in answer.jobs if job.state == "SUSPENDED" and job.task is not None]
    for job in suspended:
        incident = state.unresolved_incident(job.task)
        if incident is not None and incident.cause is not Cause.PREEMPTED:
            yield Event(t=answer.queried_at, kind="suspended", replica=job.task)
