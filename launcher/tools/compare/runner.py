"""Run the systems one after another, so that two nodes suffice, and report those that have finished."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager

from launcher.common.errors import KitError, QueryError, UsageError
from launcher.common.files import write_atomic
from launcher.common.logs import ignore_errors
from launcher.common.project_paths import SLURM_LOGS
from launcher.common.system import Echo, stop_on_signals, wait_until
from launcher.jobs import cluster, submit
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import Job
from launcher.tools.compare import node, systems
from launcher.tools.compare.comparison import Comparison
from launcher.tools.compare.measurement import has_step, measure
from launcher.tools.compare.report import BASELINE, Row, format_report
from launcher.tools.compare.systems import SystemJob
from launcher.tools.diagnostic_job import OUTPUT_TIMEOUT_SECONDS, SLURM_POLL_SECONDS

System = Callable[[Comparison, Echo], AbstractContextManager[SystemJob]]
#: The kit is first, because its checks reject bad settings before any job is submitted.
SYSTEMS: Mapping[str, System] = {
    "The kit": systems.run_kit,
    BASELINE: systems.run_hsdp,
    "Stock torchft": systems.run_torchft,
}
#: How long a job may take to exit after its last step, before it is cancelled.
EXIT_TIMEOUT_SECONDS = 60.0


def run_comparison(comparison: Comparison, slurm: Slurm, echo: Echo) -> int:
    """Run all systems, print and save the report, and return the exit code. An interrupt cancels the current job."""
    submit.require_repo_root()
    cluster.check_cluster(comparison.settings, os.environ, slurm)
    for folder in (comparison.outputs.compare, SLURM_LOGS):
        folder.mkdir(parents=True, exist_ok=True)

    echo("while the stock systems train, other users of the cluster can reach their ports (docs/SECURITY.md)")
    rows = [Row(system=name) for name in SYSTEMS]
    try:
        with stop_on_signals():
            for row in rows:
                _run_system(row, comparison, slurm, echo)
    except (KeyboardInterrupt, UsageError):
        if any(row.measurement for row in rows):
            _publish(comparison, rows, echo)
        raise
    _publish(comparison, rows, echo)
    return 0 if all(row.measurement for row in rows) else KitError.exit_code


def _run_system(row: Row, comparison: Comparison, slurm: Slurm, echo: Echo) -> None:
    try:
        with SYSTEMS[row.system](comparison, echo) as job:
            echo(f"{row.system}: job {job.job_id} logs to {job.folder}; press Ctrl-C to cancel it")
            problem = _follow_job(job, row, comparison, slurm)
            logs = job.read_logs()
            row.hardware = re.findall(rf"(?m)^{node.PREFIX}(.*)", "\n".join(logs))
            if problem:
                raise KitError(f"{problem}; see the logs of job {job.job_id}")
            row.measurement = measure(logs, comparison.warm_up_steps)
            row.transport = job.describe_transport()
            echo(f"{row.system}: {row.measurement.speed:,.0f} tokens/s per GPU")
            with ignore_errors(QueryError):
                wait_until(lambda: _has_ended(slurm.jobs(job.job_id)), EXIT_TIMEOUT_SECONDS, SLURM_POLL_SECONDS)
    except UsageError:
        raise
    except KitError as error:
        row.problem = " ".join(str(error).split())
        echo(f"{row.system} has no result: {row.problem}")


def _follow_job(job: SystemJob, row: Row, comparison: Comparison, slurm: Slurm) -> str:
    """Wait until all tasks have logged the last step, and note their nodes. Return why they did not, or ""."""

    def is_complete() -> bool:
        return all(has_step(log, comparison.steps) for log in job.read_logs())

    deadline = time.monotonic() + comparison.queue_seconds
    tasks: list[Job] = []
    while True:
        with ignore_errors(QueryError):  # The deadline also limits an outage of Slurm.
            tasks = slurm.jobs(job.job_id)
        if nodes := sorted(task.node for task in tasks if task.node):
            if not row.nodes:
                deadline = time.monotonic() + comparison.run_seconds
            row.nodes = ", ".join(nodes)

        if recovery := job.find_recovery():
            return recovery
        if is_complete():
            return ""
        if failed := [task for task in tasks if not task.is_active and task.state != "COMPLETED"]:
            return _describe_failure(failed[0], tasks)
        if tasks and _has_ended(tasks):
            has_arrived = wait_until(is_complete, OUTPUT_TIMEOUT_SECONDS, SLURM_POLL_SECONDS)
            return "" if has_arrived else f"the job ended without logging step {comparison.steps}"
        if time.monotonic() > deadline:
            return _describe_timeout(tasks, has_started=bool(row.nodes))
        time.sleep(SLURM_POLL_SECONDS)


def _has_ended(tasks: list[Job]) -> bool:
    return not any(task.is_active for task in tasks)


def _describe_failure(task: Job, tasks: list[Job]) -> str:
    if task.state == "TIMEOUT":
        return _describe_timeout(tasks, has_started=True)
    return f"the job ended in the state {task.state}"


def _describe_timeout(tasks: list[Job], *, has_started: bool) -> str:
    reason = next((task.reason for task in tasks if task.state == "PENDING"), "")
    if not has_started:
        return f"the job did not start ({reason or 'Slurm does not list it'}): allow more time with --wait"
    if reason:
        return f"the second node did not start in time ({reason}): allow more time with --minutes"
    return "the job did not finish in time: allow more with --minutes"


def _publish(comparison: Comparison, rows: list[Row], echo: Echo) -> None:
    text = "\n".join(format_report(comparison, rows)) + "\n"
    echo("\n" + text)
    path = comparison.outputs.compare_report
    write_atomic(path, text)
    echo(f"please attach {path} to an issue")
