"""Submit and follow the short Slurm jobs of `launcher doctor` and `launcher gpu-check`."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from launcher.common import project_paths
from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError, QueryError
from launcher.common.files import exists_in_listing
from launcher.common.system import Echo, signals_ignored, wait_until
from launcher.config.sbatch_inputs import to_sbatch_flags
from launcher.config.settings import Settings
from launcher.jobs import cluster, submit
from launcher.slurm.commands import Slurm

#: Timeout for a finished job's output to become visible on a network file system.
OUTPUT_TIMEOUT_SECONDS = 70.0
OUTPUT_POLL_SECONDS = 0.5
SLURM_POLL_SECONDS = 5.0
#: sbatch flags that apply only to a run. Its ``--signal`` would terminate a short job immediately.
RUN_ONLY_FLAGS = ("--array", "--signal", "--dependency", "--job-name", "--nodes")


def flags_for_nodes(settings: Settings, count: int) -> list[str]:
    flags = [flag for flag in to_sbatch_flags(settings) if not flag.startswith(RUN_ONLY_FLAGS)]
    return [*flags, f"--nodes={count}"]


class DiagnosticJob:
    """A job with a unique name, by which it can be cancelled even if sbatch's response was lost."""

    def __init__(self, slurm: Slurm, name: str, output: Path) -> None:
        self._slurm = slurm
        self._name = name
        self._output = output
        self.job_id = 0

    def submit(self, flags: Sequence[str], script: str, arguments: Sequence[str], echo: Echo) -> None:
        self._output.parent.mkdir(parents=True, exist_ok=True)
        flags = [*flags, f"--job-name={self._name}", f"--output={self._output}", f"--error={self._output}"]
        with submit.explain_sbatch_errors():
            self.job_id = self._slurm.submit(flags, str(project_paths.find_file(script)), arguments)
        echo(f"job {self.job_id} runs the checks; press Ctrl-C to cancel it")
        cluster.wait_and_check_pending_reasons(self._slurm, self.job_id, echo)

    def wait(self, queue_seconds: float, outage_seconds: float = 0.0, poll: Callable[[], bool] = lambda: False) -> None:
        """Wait until the job ends or ``poll`` returns True. A running job limits its own time.

        Raises QueryError if the job stays pending, or Slurm unreachable, for longer than allowed.
        """
        start = last_response = time.monotonic()
        while not poll():
            try:
                jobs = self._slurm.jobs(self.job_id)
            except QueryError:
                if time.monotonic() - last_response >= outage_seconds:
                    raise
            else:
                last_response = time.monotonic()
                if not jobs or not jobs[0].is_active or jobs[0].state == "COMPLETING":
                    return
                if jobs[0].state == "PENDING" and last_response - start > queue_seconds:
                    raise QueryError(
                        f"the job did not start within {queue_seconds:g} s ({jobs[0].reason}): use --wait to allow more"
                    )
            wait_until(poll, SLURM_POLL_SECONDS, OUTPUT_POLL_SECONDS)

    def wait_for_output(self, has_arrived: Callable[[], bool]) -> None:
        """Wait for the ended job's output, and raise KitError if there is none at all."""
        if wait_until(has_arrived, OUTPUT_TIMEOUT_SECONDS, OUTPUT_POLL_SECONDS) or exists_in_listing(self._output):
            return
        jobs = self._slurm.jobs(self.job_id)
        node = jobs[0].node if jobs and jobs[0].node else "the job's node"
        if jobs and jobs[0].state in ("BOOT_FAIL", "NODE_FAIL"):
            raise KitError(f"{node} was lost or did not start ({jobs[0].state}): run `sinfo -R` for the reason")
        raise KitError(
            f"the output from {node} did not appear in {self._output.parent} on this machine: put the repository and "
            "`outputs` on a file system that all nodes share"
        )

    def cancel(self) -> None:
        with signals_ignored(), absorb(f"cancel the job {self._name}", KitError):
            self._slurm.cancel_by_name(self._name)
