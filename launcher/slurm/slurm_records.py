"""Slurm's jobs and nodes, and the parsers for its output. Nothing here runs a command."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from launcher.common.errors import QueryError
from launcher.common.timestamps import time_in
from launcher.slurm.run_jobs import JobTag

#: States from which a job does not run again by itself. In a federation, a job is REVOKED if it was started by
#: another cluster.
FINAL_STATES = frozenset((
    "BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED",
    "REVOKED", "TIMEOUT"
))  # fmt: skip

#: Slurm's reasons when a node rejected a task, for example because the previous copy had not fully exited.
LAUNCH_FAILED_REASONS = ("launch failed requeued held", "user env retrieval failed requeued held")
#: Slurm's reasons for a pending task that the scheduler has not evaluated yet.
UNEVALUATED_REASONS = ("", "None")
#: Slurm's reason for a task that is waiting out its requeue delay.
BEGIN_TIME_REASON = "BeginTime"
#: Failed and cancelled tasks are both ``COMPLETING``, but only a task whose script failed has one of these reasons.
FAILURE_REASONS = ("NonZeroExitCode", "JobLaunchFailure", "RaisedSignal", "OutOfMemory")
#: Tolerated difference between the clocks of slurmctld and other machines, in seconds.
CLOCK_SKEW_SECONDS = 10.0

#: The fields that `parse_jobs` reads. The reason and the command may contain the separator.
SQUEUE_FORMAT = "%A|%F|%K|%T|%N|%S|%v|%P|%r|%Q|%e|%x|%o"
_SQUEUE_LINE = re.compile(r" *([0-9]{1,18}) *" + r"\|([^|]*)" * 7 + r"\|(.*?)(?:\|(\d+)\|([^|]*)\|([^|]*)\|(.*))?")


class QueuedCommand(NamedTuple):
    """What squeue shows of the sbatch command of a job or array."""

    last_task: int
    """The highest active index of an array, or else 0."""
    placement: str
    """The partition, the number of nodes and the working directory."""
    command: str
    """The job script's path. Some versions of Slurm append its arguments."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One line of squeue's output: an array task, or a job without an array."""

    job_id: int
    array_job_id: int
    task: int | None
    """Index in the array, or None if the job is not an array task."""
    state: str
    node: str
    """The compressed list of the job's nodes, such as ``worker-[1-4]``."""
    reason: str
    start: str = ""
    """Actual or expected start time, or empty if Slurm has no estimate."""
    end: str = ""
    """Actual or expected end time. Without one, it is empty or a word such as ``NONE``."""
    has_hold: bool = False
    """Whether the job's priority is 0. Unlike the reason, that shows a hold in every state."""
    excluded: str = ""
    """The compressed list of the nodes that the job excludes."""
    tag: JobTag | None = None
    added_at: float = 0.0
    """Unix time at which the array was added to its run, or 0 for the run's first array. Set by `Slurm.tasks`."""
    state_since: float = math.inf
    """Unix time at which this process first saw the job in its state. Set by the monitor's `Watcher`."""
    suspended_until: float = 0.0
    """Unix time until which the job may have been suspended, or 0 if this process never saw it suspended."""
    uses_reservation: bool = False
    """Whether the job uses a reservation."""
    reservation: str = ""
    """The name of that reservation."""
    has_multiple_partitions: bool = False
    """Whether the job may start in several partitions. Slurm then reports the pending reason for only one of them."""
    name_override: str = ""
    """The job's Slurm ID if it is a run by itself (`launcher run`). If empty, `name` is derived from the index."""
    is_local: bool = False
    """Whether this is the simulated task of a run without Slurm, which nothing can requeue once it has ended."""
    duplicates: tuple[Job, ...] = ()
    """Other active tasks of the same replica group, as while the guardian replaces a task."""
    ended: tuple[Job, ...] = ()
    """Other tasks of the same replica group that have exited and are still listed."""

    @property
    def group_tasks(self) -> tuple[Job, ...]:
        """All listed tasks of this replica group, starting with the most advanced."""
        return self, *self.duplicates, *self.ended

    def will_run(self, queried_at: float) -> bool:
        """Return True if the job was running or could still start at the time of the query.

        squeue prints ``COMPLETING`` both for a requeued job and for one that exited. Only for a requeued job are the
        start and end times estimates, which do not lie in the past.
        """
        if self.state != "COMPLETING":
            return self.is_active
        start, end = time_in(self.start) or 0.0, time_in(self.end) or math.inf
        return start > queried_at - CLOCK_SKEW_SECONDS and end > queried_at + 3 * CLOCK_SKEW_SECONDS

    @property
    def is_active(self) -> bool:
        return self.state not in FINAL_STATES

    @property
    def is_held(self) -> bool:
        return self.state == "PENDING" and "held" in self.reason.lower()

    @property
    def is_held_by_user(self) -> bool:
        """Whether the job has a hold that Slurm's reason does not explain."""
        is_held_by_slurm = self.reason in (*LAUNCH_FAILED_REASONS, "BadConstraints") or self.is_held_at_requeue_limit
        return (self.has_hold or self.is_held) and not is_held_by_slurm

    @property
    def is_held_at_requeue_limit(self) -> bool:
        """Whether too many failed launches (``MaxBatchRequeue``) caused a hold that only an admin can release."""
        return self.reason in ("launch failure limit exceeded requeued held", "JobHoldMaxRequeue")

    @property
    def name(self) -> str:
        """The ID to pass to Slurm's commands, such as ``12_1``.

        For a job without an array, the ID is valid only if `name_override` is set.
        """
        return self.name_override or f"{self.array_job_id}_{self.task}"

    @property
    def is_launcher_run(self) -> bool:
        """Whether this is a user's own job, whose script calls `launcher run`."""
        return bool(self.name_override)


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A node's state, GPUs and partitions, as sinfo reports them."""

    name: str
    state: str
    gpus: int = 0
    gpu_types: tuple[str, ...] = ()
    """GPU type names defined by the site, such as ``h100``; empty if the GPUs have no type."""
    partitions: tuple[str, ...] = ()
    is_in_drill: bool = False
    """Whether the node is out of service for a reason that starts with ``drill``."""

    @property
    def is_up(self) -> bool:
        return not re.match(r"down|drain|drng|fail|unk|boot|pow|maint|inval|futr|ext", self.state)

    @property
    def may_be_spare(self) -> bool:
        """Whether a group could move here. On a degraded node (Slurm 26.11), jobs run, but some GPUs are drained."""
        return self.is_up and not self.state.startswith("degr")

    @property
    def is_drained(self) -> bool:
        """Whether the node is drained, draining, failing or has an invalid registration, as with missing GPUs."""
        return bool(re.match(r"drain|drng|fail|inval", self.state))

    @property
    def is_vacated(self) -> bool:
        """Whether Slurm has taken the node out of service and removed its jobs. A draining node still has them."""
        return self.state.startswith(("down", "drain"))

    @property
    def is_in_maintenance(self) -> bool:
        """Whether the node is in an active maintenance reservation, which sinfo may mark with a dollar sign."""
        return bool(re.match(r"maint|.*\$", self.state))

    @property
    def is_responding(self) -> bool:
        """Whether the node's slurmd responds to the controller. If not, sinfo appends an asterisk to the state."""
        return not self.state.endswith("*")


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """The properties of a job that decide whether it can be requeued."""

    is_running: bool
    """False once the job was cancelled or requeued, or has otherwise started to end."""
    is_batch: bool
    """False for an interactive allocation, which Slurm cannot requeue."""
    may_requeue: bool
    is_preempted: bool
    """True during the GraceTime of a preemption."""


def time_limit_minutes(limit: str) -> float | None:
    """Convert a Slurm time limit such as ``1-12:00:00`` to minutes: infinity if unlimited, None if invalid."""
    if limit.upper() in ("UNLIMITED", "INFINITE", "-1", "0"):
        return math.inf
    match = re.fullmatch(r"(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?", limit)
    if match is None:
        return None
    days, *rest = (int(part) if part else 0 for part in match.groups())
    has_hours = match[1] or match[4]  # Otherwise the format is minutes or minutes:seconds.
    hours, mins, seconds = rest if has_hours else (0, *rest[:2])
    return (24 * days + hours) * 60 + mins + seconds / 60


def count_gpus(gres: str) -> int:
    """Count the GPUs in a GRES list such as ``gpu:h100:8(S:0-1),nvme:2``."""
    return sum(int(fields[-1]) if fields[-1].isdigit() else 1 for fields in _gpu_entries(gres))


def gpu_types(gres: str) -> tuple[str, ...]:
    return tuple(sorted({fields[1] for fields in _gpu_entries(gres) if len(fields) > 1 and not fields[1].isdigit()}))


def _gpu_entries(gres: str) -> list[list[str]]:
    items = re.sub(r"\([^)]*\)", "", gres).split(",")
    entries = [item.split(":") for item in items]
    return [fields for fields in entries if fields[0] == "gpu"]


def first_host(nodes: str) -> str:
    """Return the first host in a compressed node list such as ``worker-[0-3],x``. The job script runs there."""
    return re.sub(r"\[(\d+)[^]]*\]", r"\1", nodes).partition(",")[0]


def merge_by_index(tasks: Iterable[Job]) -> list[Job]:
    """Return the most advanced task of each array index, with the others inside it."""
    by_index: dict[int | None, list[Job]] = {}
    for job in tasks:
        by_index.setdefault(job.task, []).append(job)

    merged = []
    for group_tasks in by_index.values():
        best, *others = sorted(group_tasks, key=_precedence, reverse=True)
        if others:
            active = tuple(job for job in others if job.is_active)
            ended = tuple(job for job in others if not job.is_active)
            best = replace(best, duplicates=active, ended=ended)
        merged.append(best)
    return merged


def _precedence(job: Job) -> tuple[int, float]:
    """Return a sort key that is highest for the task that best represents its replica group."""
    if job.state == "CANCELLED" and not job.node:  # A replacement that was never needed.
        return 0, job.added_at
    # A replaced task can stay COMPLETING after its successor has exited.
    if not job.is_active or job.state == "COMPLETING":
        return 1, job.added_at
    return 2 if job.state == "PENDING" else 3, job.added_at


def validate_task_name(task: str) -> str:
    if not re.fullmatch(r"\d+(_\d+)?", task):
        raise ValueError(f"invalid job ID: {task!r}")
    return task


def parse_jobs(output: str) -> list[Job]:
    """Parse squeue's output in `SQUEUE_FORMAT`, or raise QueryError."""
    jobs = []
    may_continue = False  # A script argument may span several lines.
    for line in filter(str.strip, output.split("\n")):
        if match := _SQUEUE_LINE.fullmatch(line):
            jobs.append(_parse_job([part.strip() for part in match.groups("")]))
            may_continue = " " in (match[13] or "")
        elif not may_continue:
            raise QueryError(f"could not parse a line of squeue output: {line[:200]!r}")
    return jobs


def _parse_job(parts: Sequence[str]) -> Job:
    job_id, array, task, state, node, start, reservation, partition, reason, priority, end, excluded, command = parts
    # These are all forms of pending: held after a requeue, held after its reservation was deleted, or expedited.
    if state in ("REQUEUE_HOLD", "RESV_DEL_HOLD", "SPECIAL_EXIT", "EXPEDITING"):
        state = "PENDING"

    # squeue prints placeholders for missing values.
    if start == "N/A":
        start = ""
    if excluded == "(null)":
        excluded = ""
    if reservation == "(null)":
        reservation = ""
    return Job(
        job_id=int(job_id),
        array_job_id=int(array) if array.isdecimal() else int(job_id),
        task=int(task) if task.isdecimal() else None,
        state=state,
        node=node,
        reason=reason,
        start=start,
        end=end,
        has_hold=priority == "0",
        excluded=excluded,
        tag=JobTag.parse(command),
        uses_reservation=bool(reservation),
        reservation=reservation,
        has_multiple_partitions="," in partition,
    )


def parse_fields(record: str) -> dict[str, str]:
    """Return the fields that have a value in one job's output of ``scontrol show job``.

    The first occurrence of a name counts. A later one belongs to free text, or to another part of a heterogeneous job.
    """
    # These values may contain spaces, and extend to the end of the line.
    words = re.findall(r"(?:JobName|Comment|Command|SubmitLine|WorkDir)=.*|\S+", record)
    fields: dict[str, str] = {}
    for word in words:
        name, _, value = word.partition("=")
        fields.setdefault(name, value.strip())
    return {name: value for name, value in fields.items() if value not in ("", "(null)")}


def is_compatible_node(node: Node, own: Node) -> bool:
    shares_partition = bool(set(node.partitions) & set(own.partitions))
    return node.gpus >= own.gpus and node.gpu_types == own.gpu_types and shares_partition


def is_preempted(job: Mapping[str, str]) -> bool:
    """Return True if the job was preempted since its latest start."""
    preempted_at = time_in(job.get("PreemptTime", ""))
    started_at = time_in(job.get("StartTime", ""))
    return preempted_at is not None and started_at is not None and preempted_at >= started_at


class PendingJob(NamedTuple):
    """A job or array whose script has yet to start."""

    array_job_id: int
    user_id: int
    work_dir: str
    command: str
