"""Run one ``--after-checkpoint`` command and report its failure, because the last command outlives the guardian.

`AfterCheckpointHook` starts this module.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import time
from pathlib import Path

from launcher.common.errors import KitError
from launcher.common.events import append_events
from launcher.common.events.event_types import AfterCheckpointEvent
from launcher.common.logs import ignore_errors, plain_logger
from launcher.common.system import wait_until
from launcher.monitor.diagnosis.finding import make_finding
from launcher.monitor.exporters.alerts import send_alert
from launcher.monitor.exporters.event_commands import COMMAND_VARIABLE, SHELL_ARGV, AfterCheckpointHook, restore_command
from launcher.run.directory import RunDir
from launcher.run.guardian_heartbeat import is_guardian_running
from launcher.tracking.published_status import MAX_AGE_SECONDS, read_published_status


def main(run: RunDir, mark: Path) -> None:
    """Run the command after the run's earlier ones, and then delete ``mark``."""
    os.nice(10)
    held = os.open(mark.with_name(".lock"), os.O_WRONLY | os.O_CREAT, 0o644)  # Held until exit.
    with ignore_errors(OSError):  # The file system may not support locks.
        fcntl.flock(held, fcntl.LOCK_EX)

    try:
        command = restore_command(run.manifest().after_checkpoint, run)
        code = subprocess.call(SHELL_ARGV, env={**os.environ, COMMAND_VARIABLE: command})
    except KitError as error:
        plain_logger.error(f"error: {error}")
        code = error.exit_code
    try:
        if code:
            _report_failure(run, AfterCheckpointHook(run).describe_failure(int(os.environ["STEP"]), code))
    finally:
        mark.unlink(missing_ok=True)


def _report_failure(run: RunDir, problem: str) -> None:
    """Record the failure for all monitors, and send its alert unless a guardian does."""
    event = AfterCheckpointEvent(t=round(time.time(), 3), problem=problem)
    append_events(run.command_events(event.t), event)

    def has_guardian_read_event() -> bool:
        published = read_published_status(run)
        return published is not None and published.last_event >= event.t

    wait_until(lambda: has_guardian_read_event() or not is_guardian_running(run), MAX_AGE_SECONDS, interval=0.5)
    if not has_guardian_read_event():
        send_alert(run, make_finding("after_checkpoint_failed", message=problem))


if __name__ == "__main__":
    main(RunDir(Path(sys.argv[1])), Path(sys.argv[2]))
