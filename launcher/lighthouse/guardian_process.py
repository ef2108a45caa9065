"""The guardian of a run, as a child process that is started again if it fails.

Its parent is the supervisor of the lighthouse. A run without torchft has none: then `start` runs this module in the
background.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from launcher.common.system import start_detached, terminate_processes
from launcher.run import Outputs, RunDir

#: Exit codes of a guardian whose run has ended.
RUN_OVER_EXIT_CODES = (0, 3)
#: Seconds after which such a guardian is started again, because a task may be put back into the queue. (Sooner, the
#: guardian would send its last alerts again.)
RESTART_AFTER_RUN_SECONDS = 900.0
#: Seconds after which a guardian with any other exit code is started again.
RESTART_DELAY_SECONDS = 5.0
#: Seconds for a child process to end.
STOP_TIMEOUT_SECONDS = 5.0


#: Seconds between two looks at it.
POLL_INTERVAL_SECONDS = 1.0


def guardian_argv(outputs: Outputs) -> list[str]:
    """Looks after a run, given its name, until that or this process ends."""
    until_this_ends = ["--with-parent", f"--parent={os.getpid()}"]
    return [sys.executable, "-m", "launcher", "monitor", f"--outputs={outputs.root}", "--act", *until_this_ends]


class GuardianProcess:
    """`launcher monitor --act` for one run."""

    def __init__(self, command: Sequence[str], run: RunDir, log: Path) -> None:
        """``command``: gets the name of the run as its last argument."""
        self.run_is_over = False
        self.start_at = 0.0
        """When to start it (again), by the monotonic clock."""
        self._command = [*command, run.name]
        self._run = run
        self._log_path = log
        self._process: subprocess.Popen[bytes] | None = None

    def ensure_running(self) -> None:
        if self._process is not None and (code := self._process.poll()) is not None:
            self._process = None
            self.run_is_over = code in RUN_OVER_EXIT_CODES
            self.start_at = time.monotonic() + (
                RESTART_AFTER_RUN_SECONDS if self.run_is_over else RESTART_DELAY_SECONDS
            )

        has_finished = self.run_is_over and self._run.finished.exists()  # such a run needs no guardian
        if self._process is None and not has_finished and time.monotonic() >= self.start_at:
            with self._log_path.open("ab") as log:
                self._process = start_detached(self._command, log)

    def stop(self) -> None:
        if self._process is not None:
            terminate_processes([self._process], STOP_TIMEOUT_SECONDS)


# -- without a lighthouse ------------------------------------------------------------------------


def start_standalone(run: RunDir, env: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Look after a run in the background, until it is over."""
    with guardian_log_path(run).open("ab") as log:
        return start_detached([sys.executable, "-m", __name__, str(run.path)], log, env)


def guardian_for_run(run: RunDir) -> GuardianProcess:
    return GuardianProcess(guardian_argv(Outputs(run.path.parent.parent)), run, guardian_log_path(run))


def guardian_log_path(run: RunDir) -> Path:
    return run.path / "guardian.log"


def main(folder: str) -> None:
    guardian = guardian_for_run(RunDir(Path(folder)))
    while not guardian.run_is_over:
        guardian.ensure_running()
        time.sleep(POLL_INTERVAL_SECONDS)


if __name__ == "__main__":
    main(sys.argv[1])
