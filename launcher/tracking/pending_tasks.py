"""Explain why Slurm does not start a pending task, and how to fix it. All functions are pure.

The reasons come from Slurm's "Job reason codes" page; for some of them, squeue prints a sentence instead of the code.
Most pending reasons are transient. This module lists those that usually require intervention.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Sequence
from typing import NamedTuple

from launcher.common.timestamps import time_in
from launcher.slurm.reservations import Reservation, is_waiting_for_maintenance
from launcher.slurm.slurm_records import BEGIN_TIME_REASON, UNEVALUATED_REASONS, Job

#: A suggested time limit ends this long before the maintenance, which leaves time to apply it and for Slurm to react.
MAINTENANCE_MARGIN_SECONDS = 600
#: No shorter time limit is suggested. It is twice the default notice period, so the groups could not exit in time.
MIN_TIME_LIMIT_SECONDS = 1200
#: Slurm assumes that a job without a time limit runs for a year, so a start time beyond this is not an estimate.
MAX_START_ESTIMATE_SECONDS = 90 * 86400


class SchedulingBlocker(NamedTuple):
    """A kind of Slurm pending reason that usually requires intervention, with advice for the user."""

    reason_pattern: str
    """Regular expression for the Slurm reasons that indicate this blocker."""
    advice: str
    is_permanent: bool = True
    """Whether the task can never start as it was submitted."""
    job_update: str = ""
    """The argument of ``scontrol update`` that lets the job start, if there is one."""

    def advice_for(self, array: int) -> str:
        if not self.job_update:
            return self.advice
        return f"{self.advice}: run `scontrol update JobId={array} {self.job_update}`"


#: Final only if associations are enforced. Without accounting, Slurm 23.11 and 24.05 can show this reason for a job
#: that the backfill scheduler starts later.
INVALID_ACCOUNT = "InvalidAccount"

SCHEDULING_BLOCKERS = (
    SchedulingBlocker(
        INVALID_ACCOUNT,
        "Slurm has not validated its account: choose another `--account`, or wait if this cluster has no accounting",
        is_permanent=False,
    ),
    SchedulingBlocker(
        r"PartitionTimeLimit|\w+MaxWallDurationPerJobLimit|\w+Max\w+MinutesPerJob(Limit)?",
        "its time limit exceeds the per-job maximum: choose a shorter `--time`",
    ),
    SchedulingBlocker(
        r"MaxMemPerLimit",
        "a job may not request all of a node's memory: set an amount, such as `--mem=900G` for sbatch, or "
        "`--sbatch-flags=--mem=900G` for `submit`",
    ),
    SchedulingBlocker(
        r"(QOS|Assoc)Max\w+Per(Job|Node)(Limit)?|QOSMin\w+",
        "its size is outside the per-job limits: choose another partition, account or QOS",
    ),
    SchedulingBlocker(
        r"AccountNotAllowed|AccountingPolicy|Job's account not .*|uid \d+ not in group permitted .*",
        "this account is not permitted in the partition: choose another `--account` or `--partition`",
    ),
    SchedulingBlocker(
        r"InvalidQOS|QOSNotAllowed|Job's QOS not .*",
        "this QOS is invalid or not permitted: choose another `--qos` or `--partition`",
    ),
    SchedulingBlocker(r"DependencyNeverSatisfied", "the job that it depends on failed: remove `--dependency`"),
    SchedulingBlocker(
        r"BadConstraints", "no node satisfies its request: check its `--gpus-per-node` and `--constraint`"
    ),
    SchedulingBlocker(
        r"Reservation(Deleted|Invalid| \S+ (was deleted|is invalid))",
        "its reservation is no longer valid: remove `--reservation`",
    ),
    SchedulingBlocker(r"BurstBufferOperation", "the burst buffer operation failed: contact the administrators"),
    SchedulingBlocker(
        r"JobArrayTaskLimit",
        "its array is throttled (as in `--array=0-7%4`), so it waits for another replica group to exit",
        job_update="ArrayTaskThrottle=0",
        is_permanent=False,
    ),
    SchedulingBlocker(
        r"(QOS|Assoc)Grp(?!\w*Run)\w*(Minutes(Limit)?|WallLimit)",
        "its account or QOS has used up its hours: request more, or choose another `--account`",
        is_permanent=False,
    ),
    SchedulingBlocker(
        r"Partition(Down|Inactive)",
        "its partition is closed: choose another one, or wait until the administrators open it",
        is_permanent=False,
    ),
    SchedulingBlocker(
        r"Partition(Config|NodeLimit)",
        "it exceeds a partition limit (`scontrol show partition`), or too many nodes are down (`sinfo -R`)",
        is_permanent=False,
    ),
)

#: Reasons for limits on the combined resources of several jobs.
_AGGREGATE_LIMIT_PATTERN = (
    r"\w+PerUser(Limit)?|Max\w+PerAccount|(QOS|Assoc)Grp\w+|AssocMaxJobsLimit|(QOS|Association)(Job|Resource|Time)Limit"
)


def find_blocker(reason: str) -> SchedulingBlocker | None:
    for blocker in SCHEDULING_BLOCKERS:
        if _matches_reason(blocker.reason_pattern, reason):
            return blocker
    return None


def _matches_reason(pattern: str, reason: str) -> bool:
    code = reason.partition(",")[0].strip()
    return re.fullmatch(pattern, code) is not None


def is_aggregate_limit(reason: str) -> bool:
    """Return True for a limit that a user's, account's or QOS's jobs share."""
    return find_blocker(reason) is None and _matches_reason(_AGGREGATE_LIMIT_PATTERN, reason)


def is_waiting_for_nodes(reason: str) -> bool:
    """Return True if the task only lacks free, working nodes."""
    prefixes = ("Resources", "Priority", "NodeDown", "ReqNodeNotAvail", "Nodes required for job are")
    return reason.startswith(prefixes) and not is_waiting_for_maintenance(reason)


def is_awaiting_scheduler(reason: str) -> bool:
    """Return True if Slurm has not tried to place the task yet."""
    return reason == BEGIN_TIME_REASON or reason in UNEVALUATED_REASONS


def expected_start(job: Job, now: float) -> float | None:
    """Return a pending task's estimated Unix start time, or None."""
    if job.state != "PENDING" or job.is_held:
        return None
    start = time_in(job.start)
    is_estimate = start and 0 < start - now < MAX_START_ESTIMATE_SECONDS
    return start if is_estimate else None


def maintenance_advice(reservations: Sequence[Reservation], now: float, tasks: Sequence[Job]) -> str:
    """Advise on pending ``tasks`` that wait for maintenance."""
    windows = [window for window in reservations if window.is_maintenance and window.end > now]
    windows.sort(key=lambda window: window.start)
    if not windows:
        return (
            "its time limit overlaps a maintenance reservation that Slurm does not show. Choose the longest limit that "
            f"ends before the maintenance. For example, {_describe_limit_change(tasks, '2:00:00')}"
        )

    upcoming = next((window for window in windows if window.start > now), None)
    active = max((window for window in windows if window.start <= now), key=lambda w: w.nodes, default=None)
    if active and (upcoming is None or active.nodes >= upcoming.nodes):
        return f"its nodes are in maintenance ({active.name}) until {_format_time(active.end)}"

    assert upcoming is not None
    overlap = f"its time limit overlaps the maintenance {upcoming.name}, which starts at {_format_time(upcoming.start)}"
    seconds = upcoming.start - now - MAINTENANCE_MARGIN_SECONDS
    if seconds <= MIN_TIME_LIMIT_SECONDS:
        return f"{overlap}. Too little time remains, so it starts after {_format_time(upcoming.end)}"
    hours, minutes = divmod(int(seconds // 60), 60)
    limit = f"{hours}:{minutes:02}:00"
    change = _describe_limit_change(tasks, limit)
    return f"{overlap}. A time limit of {limit} lets it start now if nodes are free: {change}"


def _describe_limit_change(tasks: Sequence[Job], limit: str) -> str:
    """Name each task, because the array's ID would also cut the limit of the running ones, and might end them."""
    names = ",".join(task.name for task in tasks)
    return (
        f"run `scontrol update JobId={names} TimeLimit={limit}` while it is pending. The shorter limit stays after a "
        "requeue"
    )


def _format_time(t: float) -> str:
    return "further notice" if t == math.inf else time.strftime("%Y-%m-%d %H:%M", time.localtime(t))
