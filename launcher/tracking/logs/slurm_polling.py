"""Query Slurm for the tasks and nodes of a run, and derive events from changes in their status."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator

from launcher.checkpoints.on_disk import list_checkpoints, saves_in_progress
from launcher.common.errors import HiddenJobsError, KitError
from launcher.common.events.event_types import (
    Event,
    NodeEvent,
    QueuedEvent,
    SuspendedEvent,
    TaskEndedEvent,
    TaskStoppedEvent,
)
from launcher.common.files import probe_disk_full
from launcher.common.logs import ignore_errors
from launcher.common.protocol.exit_causes import Cause
from launcher.lighthouse.client import status_problem
from launcher.lighthouse.registry import LighthouseDir
from launcher.run.directory import RunDir
from launcher.run.guardian_heartbeat import is_guardian_running
from launcher.slurm.commands import Slurm
from launcher.slurm.reservations import is_waiting_for_maintenance
from launcher.tracking.published_status import read_current_status
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.requeues import is_obsolete, was_stopped
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import ClusterStatus

#: Maximum age of cached task and node data while the run is healthy. Detecting a drained node is less urgent.
IDLE_CACHE_SECONDS = 30.0
NODE_CACHE_SECONDS = 60.0


def query_cluster_status(run: RunDir, slurm: Slurm, max_age: float = 0.0) -> ClusterStatus:
    """Query the run's tasks, nodes, disk, lighthouse and guardian.

    Errors are stored in the result. The disk is checked with a test write. ``max_age`` is the age in seconds that
    cached task data may have.
    """
    started_at = time.time()
    task_client = slurm.with_shared_cache(max_age)
    node_client = slurm.with_shared_cache(max_age if max_age < IDLE_CACHE_SECONDS else NODE_CACHE_SECONDS)
    try:
        nodes = {} if run.is_local else {node.name: node for node in node_client.nodes()}
        status = ClusterStatus(jobs=task_client.tasks(run), nodes=nodes)
    except HiddenJobsError as error:
        status = ClusterStatus(problem=str(error), are_jobs_hidden=True)
        if published := read_current_status(run):
            status = ClusterStatus(jobs=published.jobs, nodes=nodes)
            started_at = published.queried_at
    except (KitError, OSError) as error:  # OSError means that the run directory is unavailable.
        status = ClusterStatus(problem=str(error))

    with ignore_errors(OSError):  # The monitor reports an unreadable run directory through its logs.
        # List the saves first, so that a save that completes in between appears in at least one list.
        status = status._replace(saving_steps=saves_in_progress(run.checkpoints))
        status = status._replace(checkpoint_steps=list_checkpoint_steps(run))
    waits_for_maintenance = any(is_waiting_for_maintenance(job.reason) for job in status.jobs)
    ended_in_reservation = any(job.reservation and not job.is_active for job in status.jobs)
    if waits_for_maintenance or ended_in_reservation:
        with ignore_errors(KitError):  # The findings then give advice without the times.
            status = status._replace(reservations=node_client.reservations())

    may_run = bool(status.problem) or any(job.is_active for job in status.jobs)
    if may_run:
        status = _with_lighthouse_status(status, run)
    return status._replace(
        queried_at=round(min(started_at, task_client.oldest_query_time), 3),  # Rounded like the time of a stored event.
        # Probe in a subdirectory if possible. Every node lists the run directory once per second, and on a network file
        # system, a new file there makes all of them fetch the listing again.
        disk_error=probe_disk_full(run.groups if os.path.isdir(run.groups) else run.path),
        has_guardian=is_guardian_running(run),
        moved_from=run.moved_from if may_run else "",
        run_path=str(run.path.absolute()),
        is_local=run.is_local,
    )


def list_checkpoint_steps(run: RunDir) -> list[int] | None:
    """Return the steps of the checkpoints on disk, or None if the directory is unreadable."""
    with ignore_errors(OSError):
        return [step for step, _ in list_checkpoints(run.checkpoints)]
    return None


def _with_lighthouse_status(status: ClusterStatus, run: RunDir) -> ClusterStatus:
    """Probe the run's lighthouse, and add the result to ``status``.

    The address is looked up each time, in case the lighthouse has moved.
    """
    with ignore_errors(KitError, OSError):
        manifest = run.manifest()
        if not manifest.uses_torchft:
            return status
        folder = LighthouseDir.for_run(run, manifest)
        url, problem = folder.locate(manifest.lighthouse)
        problem = problem or status_problem(url)
        if problem:
            allows_takeover = not run.is_local and folder.takeover_terms() is not None
            return status._replace(lighthouse_error=problem, allows_takeover=allows_takeover)
        if address := folder.address():
            return status._replace(lighthouse_host=address.host)
    return status


# -- Events ----------------------------------------------------------------------------------


def events_from_status(state: RunState, status: ClusterStatus) -> Iterator[Event]:
    """Yield events for the changes in ``status`` that ``state`` lacks."""
    yield from _requeue_events(state, status)
    yield from _task_end_events(state, status)
    yield from _task_stop_events(state, status)
    yield from _node_failure_events(state, status)
    yield from _suspension_events(state, status)


def _requeue_events(state: RunState, status: ClusterStatus) -> Iterator[Event]:
    """Yield an event for each group whose task is pending again."""
    known = (GroupState.REQUEUED, GroupState.DONE)
    for job in status.jobs:
        group = None if job.task is None else state.groups.get(job.task)
        if group is None or not group.attempt or group.state in known:
            continue
        if job.state == "PENDING" and group.latest_attempt.launched_at < status.queried_at:
            yield QueuedEvent(t=status.queried_at, replica=job.task, reason=job.reason)


def _task_end_events(state: RunState, status: ClusterStatus) -> Iterator[Event]:
    """Yield an event for each original task that ended before its array.

    Later, once the other tasks have been replaced, Slurm's status would look the same as after ``scancel ARRAY``.
    """
    array = state.manifest.array_job_id
    originals = [task for job in status.jobs for task in job.group_tasks if task.array_job_id == array]
    ending = [task for task in originals if not task.will_run(status.queried_at)]
    if len(ending) == len(originals):
        return
    for task in ending:
        group = None if task.task is None else state.groups.get(task.task)
        if group is None or group.state is GroupState.DONE or group.latest_attempt.ended_before_array:
            continue
        ran_latest_attempt = group.latest_attempt.task in ("", task.name)
        if ran_latest_attempt and group.latest_attempt.launched_at < status.queried_at:
            yield TaskEndedEvent(t=status.queried_at, replica=task.task)


def _task_stop_events(state: RunState, status: ClusterStatus) -> Iterator[Event]:
    """Yield an event for each unfinished group whose last task ends without a failure."""
    for job in status.jobs:
        group = None if job.task is None else state.groups.get(job.task)
        if group is None or group.state is GroupState.DONE or not was_stopped(job, status.queried_at):
            continue
        attempt = group.latest_attempt
        is_cancelled = job.state == "CANCELLED"
        is_known = attempt.was_task_cancelled if is_cancelled else attempt.was_task_stopped
        if is_known or attempt.launched_at >= status.queried_at or is_obsolete(state, job, group):
            continue
        # With the time of the query, a run that has ended would appear to have lasted until now.
        t = min(status.queried_at, state.last_event or status.queried_at)
        yield TaskStoppedEvent(t=t, replica=job.task, cancelled=is_cancelled)


def _node_failure_events(state: RunState, status: ClusterStatus) -> Iterator[Event]:
    """Yield an event for each failed node that adds information to an open incident."""
    for incident in state.recent_incidents:
        nodes = [status.nodes[name] for name in incident.nodes if name in status.nodes]
        bad_node = next((node for node in nodes if not (node.is_up and node.is_responding)), None)
        if incident.recovered_at is not None or bad_node is None:
            continue

        # If the node still reported the group's exit, the loss was not caused by the node being unreachable.
        was_cut_off = not bad_node.is_responding and incident.ended_at is None
        is_known = any(evidence.cause is Cause.NODE_UNREACHABLE for evidence in incident.evidence)
        reveals_drill = bad_node.is_in_drill and not incident.is_drill
        if not incident.host or (was_cut_off and not is_known) or reveals_drill:
            yield NodeEvent(
                t=status.queried_at,
                replica=incident.replica,
                host=bad_node.name,
                state=bad_node.state,
                silent=was_cut_off,
                drill=bad_node.is_in_drill,
            )


def _suspension_events(state: RunState, status: ClusterStatus) -> Iterator[Event]:
    """Yield an event for each newly suspended group, which may leave the quorum only after it has resumed."""
    for job in status.jobs:
        if job.state != "SUSPENDED" or job.task not in state.groups:
            continue
        incident = state.unresolved_incident(job.task)
        evidence = incident.evidence if incident else state.groups[job.task].latest_attempt.evidence
        if not any(item.is_suspension for item in evidence):
            yield SuspendedEvent(t=status.queried_at, replica=job.task)
