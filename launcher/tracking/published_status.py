"""The status that a guardian publishes for `list`, and for readers who cannot see its jobs.

The file is disposable. A reader ignores it if it is stale or has other fields, and then reads the logs.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, replace
from typing import NamedTuple

from launcher.common.errors import KitError
from launcher.common.files import exists_in_listing, read_json, write_atomic
from launcher.common.logs import ignore_errors
from launcher.common.old_formats import upgrade_published_status
from launcher.run.directory import RunDir
from launcher.run.guardian_heartbeat import is_guardian_running
from launcher.slurm.slurm_records import Job

#: Age at which the status of an active run expires. The guardian renews the status with each heartbeat.
MAX_AGE_SECONDS = 30.0


class PublishedTask(NamedTuple):
    """The fields of a `Job` that readers need. The file stores them as a list, so their order must not change."""

    job_id: int
    array_job_id: int
    task: int | None
    state: str
    node: str
    reason: str

    @classmethod
    def from_job(cls, job: Job) -> PublishedTask:
        return cls(
            job_id=job.job_id,
            array_job_id=job.array_job_id,
            task=job.task,
            state=job.state,
            node=job.node,
            reason=job.reason,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedStatus:
    t: float
    last_event: float
    final_log_bytes: int | None
    """The result of `count_log_bytes` if the run has ended. The status stays current until that changes."""
    queried_at: float
    tasks: list[PublishedTask]
    cells: list[str]
    """The columns of ``list`` that change during a run."""
    validation: dict[str, float]
    """The latest loss on each validation set."""

    @property
    def is_final(self) -> bool:
        return self.final_log_bytes is not None

    @property
    def jobs(self) -> list[Job]:
        return [Job(**task._asdict()) for task in self.tasks]

    def write(self, run: RunDir) -> None:
        run.groups.mkdir(exist_ok=True)
        write_atomic(run.published_status, json.dumps(asdict(self)) + "\n")


def read_published_status(run: RunDir) -> PublishedStatus | None:
    """Return the latest status, which may be stale."""
    with ignore_errors(KitError, TypeError, KeyError):
        if exists_in_listing(run.published_status):
            stored = PublishedStatus(**upgrade_published_status(read_json(run.published_status) or {}))
            return replace(stored, tasks=[PublishedTask(*values) for values in stored.tasks])
    return None


def read_current_status(run: RunDir) -> PublishedStatus | None:
    published = read_published_status(run)
    if published is None:
        return None
    if published.is_final:
        with ignore_errors(OSError):
            return published if published.final_log_bytes == count_log_bytes(run) else None
        return None
    is_fresh = abs(time.time() - published.t) < MAX_AGE_SECONDS
    return published if is_fresh and is_guardian_running(run) else None


def count_log_bytes(run: RunDir) -> int:
    """Sum the event files' sizes, except those the guardian and lighthouse write on exit."""
    paths = [path for path in run.path.glob("*.*.jsonl") if not path.name.startswith("lighthouse.")]
    return sum(path.stat().st_size for path in paths)
