"""Start the GPU check with the cluster's settings, on this machine or as a Slurm job whose output is followed."""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import shutil
import time
from collections.abc import Mapping
from pathlib import Path

from pydantic import TypeAdapter

from launcher.common import project_paths
from launcher.common.errors import KitError, QueryError, UsageError
from launcher.common.files import exists_in_listing
from launcher.common.system import Echo, signals_ignored, stop_on_signals, wait_until
from launcher.config.sbatch_inputs import to_sbatch_flags, to_task_env
from launcher.config.setting_layers import without_job_variables
from launcher.config.settings import Settings
from launcher.jobs import cluster, local, submit
from launcher.node import image
from launcher.preflight.unused_settings import slurm_option_warnings
from launcher.slurm.commands import Slurm
from launcher.tools.gpu_check import suite
from launcher.tools.gpu_check.catalog import select_checks
from launcher.tools.gpu_check.check_context import CheckRequest

JOB_SCRIPT = "slurm/gpu-check.sbatch"
#: Time for the job script to load modules and start Python, in addition to the time limit of the checks.
JOB_STARTUP_SECONDS = 120.0
#: Timeout for a finished job's output to become visible on a network file system.
OUTPUT_TIMEOUT_SECONDS = 70.0
#: Intervals for reading the job's output and for querying Slurm.
OUTPUT_POLL_SECONDS = 0.5
SLURM_POLL_SECONDS = 5.0
#: sbatch flags of a run that do not apply to this job. Its ``--signal`` would terminate this short job immediately.
RUN_ONLY_FLAGS = ("--array", "--signal", "--dependency", "--job-name", "--nodes", "--no-kill", "--time=")
#: The range of ``--patience``, which keeps all timeouts within what torch and Slurm accept.
MIN_PATIENCE = 0.01
MAX_PATIENCE = 1000.0


def build_request(settings: Settings, *, only: str, full: bool, patience: float, is_small: bool) -> CheckRequest:
    """Return the request for the command's options, or raise UsageError. A check on CPUs is always small."""
    if not MIN_PATIENCE <= patience <= MAX_PATIENCE:
        raise UsageError(f"--patience must be between {MIN_PATIENCE:g} and {MAX_PATIENCE:g}, such as 3")
    return CheckRequest(
        checks=select_checks(only, full=full),
        device=settings.device,
        outputs=settings.outputs.absolute(),
        interface=settings.interface,
        patience=patience,
        is_small=is_small or settings.device == "cpu",
    )


def run_gpu_check(request: CheckRequest, settings: Settings, where: str, wait: float, echo: Echo) -> int:
    """Run the checks, print their report, and return the exit code.

    Args:
        where: ``slurm``, ``local``, or "" to use Slurm unless it is missing or has already allocated GPUs here.
        wait: Seconds to wait for the Slurm job to start.
    """
    submit.require_repo_root()
    has_allocated_gpus = "SLURM_JOB_ID" in os.environ and local.NVIDIA_DEVICE.exists()
    if where == "slurm" or (not where and shutil.which("sbatch") and not has_allocated_gpus):
        return _run_as_job(request, settings, os.environ, wait, echo)

    for warning in slurm_option_warnings(settings):
        echo(warning)
    if unused := [name for name in ("container", "modules") if getattr(settings, name)]:
        echo(f"the check runs in this shell's environment; ignoring the settings: {', '.join(unused)}")
    os.environ.update({**settings.variables, **os.environ})
    return suite.run_suite(request, echo)


def job_flags(request: CheckRequest, settings: Settings) -> list[str]:
    """Return the sbatch flags of a replica group, but for one node and with the time limit of the checks."""
    startup = image.LOAD_TIMEOUT_SECONDS if image.uses_pyxis(settings.container) else JOB_STARTUP_SECONDS
    flags = [flag for flag in to_sbatch_flags(settings) if not flag.startswith(RUN_ONLY_FLAGS)]
    return [*flags, "--nodes=1", "--no-requeue", f"--time={math.ceil((request.seconds + startup) / 60)}"]


def _run_as_job(request: CheckRequest, settings: Settings, env: Mapping[str, str], wait: float, echo: Echo) -> int:
    """Submit the checks, print the job's output and return its exit code. An interrupt cancels the job."""
    if module := project_paths.shadowing_module():
        raise UsageError(f"the job would import {module} instead of the launcher: run the check in another directory")
    env = without_job_variables(env)
    slurm = Slurm(env={**env, **to_task_env(settings, env)})
    try:
        cluster.check_cluster(settings, env, slurm)
    except QueryError as error:
        raise QueryError(f"{error}\nto check this machine's GPUs without Slurm, add --cluster local") from error
    image.check_pyxis_settings(settings)
    folder = submit.create_outputs_dir(settings).gpu_check
    folder.mkdir(exist_ok=True)

    name = f"tft-gpu-check-{secrets.token_hex(4)}"
    output = folder / f"{name}.out"
    flags = [*job_flags(request, settings), f"--job-name={name}", f"--output={output}", f"--error={output}"]
    request_json = TypeAdapter(CheckRequest).dump_json(request).decode()
    try:
        with stop_on_signals():
            with submit.explain_sbatch_errors():
                job_id = slurm.submit(flags, str(project_paths.find_file(JOB_SCRIPT)), [request_json])
            echo(f"job {job_id} runs the GPU check on one node; press Ctrl-C to cancel it")
            cluster.wait_and_check_pending_reasons(slurm, job_id, echo)
            return _follow_job(slurm, job_id, JobOutput(output, echo), wait, request.seconds)
    except (KeyboardInterrupt, KitError):
        with signals_ignored(), contextlib.suppress(KitError):
            slurm.cancel_by_name(name)  # The job ID is unknown if sbatch's response was lost.
        raise


class JobOutput:
    """Prints the lines that the job appends to its output file, and extracts the exit code from the last one."""

    def __init__(self, path: Path, echo: Echo) -> None:
        self.path = path
        self.echo = echo
        self.exit_code: int | None = None
        self._printed_lines = 0

    def poll(self) -> bool:
        """Print the new complete lines, and return True once the exit code has arrived."""
        if exists_in_listing(self.path):
            *lines, _ = self.path.read_text(encoding="utf-8", errors="replace").split("\n")
            for line in lines[self._printed_lines :]:
                if line.startswith(suite.EXIT_CODE_PREFIX):
                    self.exit_code = int(line.removeprefix(suite.EXIT_CODE_PREFIX))
                else:
                    self.echo(line)
            self._printed_lines = len(lines)
        return self.exit_code is not None


def _follow_job(slurm: Slurm, job_id: int, output: JobOutput, wait: float, run_seconds: float) -> int:
    """Print the job's output and return its exit code, or raise KitError if it ends without one.

    If the job is still pending after ``wait`` seconds, or Slurm stays unreachable, the job is left alone and the exit
    code is that of QueryError.
    """
    start = last_response = time.monotonic()
    while not wait_until(output.poll, SLURM_POLL_SECONDS, OUTPUT_POLL_SECONDS):
        try:
            job = next(iter(slurm.jobs(job_id)), None)
        except QueryError as error:
            if time.monotonic() - last_response < wait + run_seconds:
                continue
            output.echo(f"the state of job {job_id} is unknown ({error}); its output goes to {output.path}")
            return QueryError.exit_code
        last_response = time.monotonic()
        if job is None or not job.is_active:
            wait_until(output.poll, OUTPUT_TIMEOUT_SECONDS, OUTPUT_POLL_SECONDS)
            break
        if job.state == "PENDING" and last_response - start > wait:
            output.echo(
                f"job {job_id} did not start within {wait:g} s ({job.reason}), and stays in the queue. Its output goes "
                f"to {output.path}. To cancel it, run `scancel {job_id}`"
            )
            return QueryError.exit_code

    if output.exit_code is not None:
        return output.exit_code
    if not exists_in_listing(output.path):
        raise KitError(
            f"job {job_id} ended, but {output.path} did not appear: put `outputs` on a file system that all nodes share"
        )
    raise KitError(f"job {job_id} ended before the checks were complete: see its output above")
