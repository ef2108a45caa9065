"""The state of a run and its cluster at one point in time, as input for the diagnosis and the guardian."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import NamedTuple

from launcher.common.run_reference import RunReference
from launcher.slurm.reservations import Reservation
from launcher.slurm.slurm_records import Job, Node
from launcher.tracking.state import stalls
from launcher.tracking.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.summary import RunSummary, summarize


class ClusterStatus(NamedTuple):
    """Slurm's view of a run, and the health of the run's lighthouse and disk."""

    queried_at: float = 0.0
    """Unix time at which Slurm was queried."""
    jobs: Sequence[Job] = ()
    """The run's tasks, or empty if the query failed."""
    nodes: Mapping[str, Node] = MappingProxyType({})
    problem: str = ""
    """Why the Slurm query failed, or empty if it succeeded."""
    lighthouse_error: str = ""
    """Why the run's lighthouse does not respond."""
    disk_error: str | None = None
    """The error message if the run's disk is full or its quota is exceeded, otherwise empty."""
    moved_from: str = ""
    """The path at which the tasks expect the run directory, if it was moved after they started."""
    run_path: str = ""
    """The absolute path at which the monitor found the run directory."""
    reservations: Sequence[Reservation] = ()
    """The cluster's reservations. They are queried only if one may explain why a task is pending or timed out."""
    checkpoint_steps: Sequence[int] | None = None
    """The steps of the run's checkpoints that are on disk, or None if they were not listed."""
    has_guardian: bool | None = None
    """Whether a guardian is running, or None if that is unknown."""
    lighthouse_host: str = ""
    """The machine on which the run's lighthouse responds, if the kit started that lighthouse."""
    allows_takeover: bool = False
    """Whether the replica groups may replace the lighthouse if it is lost."""
    saving_steps: Sequence[int] = ()
    """The steps of the incomplete checkpoints that were written to recently."""
    is_local: bool = False
    """Whether the run uses `--cluster local` instead of Slurm."""
    are_jobs_hidden: bool = False
    """Whether the query failed only because the jobs belong to another user."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The run state (shared, not copied), cluster status and read errors from which problems are diagnosed."""

    state: RunState
    now: float
    """The time at which to evaluate the run: its last event after a final poll without active tasks, or else now."""
    wall_time: float = -math.inf
    slurm: ClusterStatus = field(default_factory=ClusterStatus)
    read_errors: Mapping[str, str] = field(default_factory=dict)
    """Error messages for unavailable sources, keyed by path or "Slurm"."""
    text_log_errors: Mapping[str, str] = field(default_factory=dict)
    """The error messages for a run directory's text logs, without which the run's state is still known."""
    clock_offsets: Mapping[str, float] = field(default_factory=dict)
    """Seconds by which each skewed log's clock was ahead."""
    logs_without_events: Sequence[str] = ()
    """Logs that are readable but contain no events."""
    lighthouse_error: str = ""
    """Why the lighthouse is unresponsive. Brief outages are omitted, except after a final poll."""
    may_lack_events: bool = False
    """Whether the group states may be out of date because the disk is full or events were recently delayed."""
    has_ended: bool = False
    """Whether a final poll found no active task, and no requeue is expected."""

    @property
    def summary(self) -> RunSummary | None:
        return summarize(self.state, self.now, has_ended=self.has_ended)

    @property
    def has_unreadable_logs(self) -> bool:
        return any(name != "Slurm" for name in self.read_errors)

    @property
    def has_active_tasks(self) -> bool:
        return any(job.is_active for job in self.slurm.jobs)

    @property
    def was_cancelled_in_slurm(self) -> bool:
        """Whether the tasks of all unfinished groups were cancelled. Unlike `launcher cancel`, a requeue undoes it."""
        unfinished = [group for group in self.state.groups.values() if group.state is not GroupState.DONE]
        were_cancelled = bool(unfinished) and all(group.latest_attempt.was_task_cancelled for group in unfinished)
        if not were_cancelled or self.state.reached_last_step:
            return False
        return not any(task.will_run(self.slurm.queried_at) for job in self.slurm.jobs for task in job.group_tasks)

    @property
    def observed_at(self) -> float:
        """The latest time at which the run may be active."""
        return max(self.now, self.wall_time) if self.slurm.problem else self.now

    @property
    def is_waiting_for_lighthouse(self) -> bool:
        """Whether the groups need a new quorum while the lighthouse is down."""
        if not self.lighthouse_error or self.state.reached_last_step:
            return False
        members = [self.state.group(replica) for replica in self.state.active_replicas]
        has_lost_member = any(group.state not in IN_QUORUM for group in members)
        has_failed_step = any(group.latest_attempt.failed_commit_times for group in members)
        return not members or has_lost_member or has_failed_step

    @property
    def is_stalled(self) -> bool:
        """Whether the groups that should be training do not commit steps."""
        if self.has_ended:
            return False
        return self.is_waiting_for_lighthouse or stalls.is_stalled(self.state, self.observed_at)

    @property
    def is_halted(self) -> bool:
        """Whether the run has not finished and has no current speed."""
        has_failed = self.has_ended and not self.state.reached_last_step
        return has_failed or self.is_waiting_for_lighthouse or stalls.is_halted(self.state, self.observed_at)

    @property
    def vanished_checkpoint_steps(self) -> set[int]:
        """The saved steps that an ended run no longer has on disk. An active run may have saved since the listing."""
        is_over = self.has_ended or self.state.finished
        if not is_over or self.slurm.checkpoint_steps is None:
            return set()
        return set(self.state.checkpoints.steps) - set(self.slurm.checkpoint_steps)

    @property
    def uses_reservation(self) -> bool:
        return any(job.uses_reservation for job in self.slurm.jobs)

    def nodes_of(self, group: GroupStatus) -> list[Node]:
        return [self.slurm.nodes[name] for name in group.nodes if name in self.slurm.nodes]

    def tasks_of(self, group: GroupStatus) -> list[Job]:
        return [job for job in self.slurm.jobs if job.task == group.replica]

    def reported_tasks(self) -> dict[int | None, Job]:
        """Return the task to show for each replica group.

        Slurm lists the task on a dead node as running, so a queued replacement takes precedence over that task.
        """
        tasks = {}
        for job in self.slurm.jobs:
            queued = [task for task in job.duplicates if task.state == "PENDING" and task.added_at > job.added_at]
            awaits_replacement = bool(queued) and self.state.group(job.task or 0).state not in IN_QUORUM
            tasks[job.task] = queued[0] if awaits_replacement else job
        return tasks

    def reported_states(self) -> dict[int, GroupState]:
        is_stalled = self.is_stalled
        has_ended = self.has_ended and not self.state.reached_last_step
        has_commits = any(group.commits for group in self.state.groups.values())
        has_trained = has_commits and self.state.coverage.has_every_commit
        return {
            replica: stalls.reported_state(
                group, is_run_stalled=is_stalled, has_run_ended=has_ended, has_run_trained=has_trained
            )
            for replica, group in self.state.groups.items()
        }

    @property
    def reference(self) -> RunReference:
        manifest = self.state.manifest
        return RunReference(manifest.run, self.slurm.run_path or manifest.folder, self.slurm.is_local)

    @property
    def run(self) -> str:
        """The shell argument that selects the run."""
        return self.reference.argument

    def resume_command(self, checkpoint: str = "") -> str:
        return self.reference.resume_command(checkpoint)
