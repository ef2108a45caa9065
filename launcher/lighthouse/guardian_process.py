"""Run the guardian (`launcher monitor --act`) as a child process and restart it when it fails.

The parent is normally the lighthouse supervisor. A run without torchft has no lighthouse, so `start_standalone` runs
this module in the background instead.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from launcher.common.import_paths import module_argv
from launcher.common.old_formats import GUARDIAN_PARENT_FLAG
from launcher.common.package_copy import remember_running_copy, repair_running_copy
from launcher.common.system import start_detached, terminate_processes
from launcher.run import run_code
from launcher.run.directory import Outputs, RunDir

#: Guardian exit codes that mean that the run is over.
RUN_OVER_EXIT_CODES = (0, 3)
#: Restart delay after the run is over. The guardian is restarted because a task may still be requeued. With a shorter
#: delay, it would resend its last alerts.
RESTART_AFTER_RUN_SECONDS = 900.0
#: Restart delay after any other exit code.
RESTART_DELAY_SECONDS = 5.0
#: Time that a child process gets to exit after SIGTERM.
STOP_TIMEOUT_SECONDS = 5.0
#: The guardian gets longer, because it first finishes its W&B run. `lighthouse down` waits 15 s for the supervisor.
GUARDIAN_STOP_TIMEOUT_SECONDS = 10.0


#: Interval at which the standalone parent checks the guardian.
POLL_INTERVAL_SECONDS = 1.0


def guardian_argv(outputs: Outputs) -> list[str]:
    """Return the command, without the run name, for a guardian tied to this process."""
    parent_flags = [GUARDIAN_PARENT_FLAG, f"--parent={os.getpid()}"]
    return [*module_argv("launcher"), "monitor", f"--outputs={outputs.root}", "--act", *parent_flags]


class GuardianProcess:
    """Starts, restarts and stops the guardian (`launcher monitor --act`) of one run as a child process."""

    def __init__(self, command: Sequence[str], run: RunDir, log: Path) -> None:
        self.run_is_over = False
        self.start_at = 0.0
        """Earliest time of the next start or restart, on the monotonic clock."""
        self._command = [*command, run.name]
        self._run = run
        self._log_path = log
        self._process: subprocess.Popen[bytes] | None = None

    def ensure_running(self) -> None:
        """Start or restart the guardian when that is due. This must be called repeatedly."""
        if self._process is not None and (code := self._process.poll()) is not None:
            self._process = None
            self.run_is_over = code in RUN_OVER_EXIT_CODES
            self.start_at = time.monotonic() + (
                RESTART_AFTER_RUN_SECONDS if self.run_is_over else RESTART_DELAY_SECONDS
            )

        has_finished = self.run_is_over and self._run.finished.exists()  # A finished run needs no guardian.
        if self._process is None and not has_finished and time.monotonic() >= self.start_at:
            repair_running_copy()
            with self._log_path.open("ab") as log:
                self._process = start_detached(self._command, log)

    def stop(self) -> None:
        if self._process is not None:
            terminate_processes([self._process], GUARDIAN_STOP_TIMEOUT_SECONDS)


# -- Runs without a lighthouse -------------------------------------------------------------------


def start_standalone(run: RunDir, env: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Start a detached process that supervises the guardian until the run is over."""
    with guardian_log_path(run).open("ab") as log:
        return start_detached([*module_argv(__name__, run_code.find_code(run)), str(run.path)], log, env)


def guardian_for_run(run: RunDir) -> GuardianProcess:
    return GuardianProcess(guardian_argv(Outputs(run.path.parent.parent)), run, guardian_log_path(run))


def guardian_log_path(run: RunDir) -> Path:
    return run.path / "guardian.log"


def main(folder: str) -> None:
    remember_running_copy()
    guardian = guardian_for_run(RunDir(Path(folder)))
    while not guardian.run_is_over:
        guardian.ensure_running()
        time.sleep(POLL_INTERVAL_SECONDS)


if __name__ == "__main__":
    main(sys.argv[1])
