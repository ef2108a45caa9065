"""Start the GPU check with the cluster's settings, on this machine or as a Slurm job whose output is followed."""

from __future__ import annotations

import math
import os
import secrets
import shutil
from collections.abc import Mapping
from pathlib import Path

from pydantic import TypeAdapter

from launcher.common import project_paths
from launcher.common.errors import KitError, QueryError, UsageError
from launcher.common.files import exists_in_listing
from launcher.common.system import Echo, stop_on_signals
from launcher.config.sbatch_inputs import to_task_env
from launcher.config.setting_layers import without_job_variables
from launcher.config.settings import Settings
from launcher.jobs import cluster, local, submit
from launcher.node import image
from launcher.preflight.unused_settings import slurm_option_warnings
from launcher.slurm.commands import Slurm
from launcher.tools.diagnostic_job import DiagnosticJob, flags_for_nodes
from launcher.tools.gpu_check import suite
from launcher.tools.gpu_check.catalog import select_checks
from launcher.tools.gpu_check.check_context import CheckRequest

JOB_SCRIPT = "slurm/gpu-check.sbatch"
#: Time for the job script to load modules and start Python, in addition to the time limit of the checks.
JOB_STARTUP_SECONDS = 120.0
#: The range of ``--patience``, which keeps all timeouts within what torch and Slurm accept.
MIN_PATIENCE = 0.01
MAX_PATIENCE = 1000.0


def build_request(settings: Settings, *, only: str, full: bool, patience: float, is_small: bool) -> CheckRequest:
    if not MIN_PATIENCE <= patience <= MAX_PATIENCE:
        raise UsageError(f"--patience must be between {MIN_PATIENCE:g} and {MAX_PATIENCE:g}, such as 3")
    return CheckRequest(
        checks=select_checks(only, full=full),
        device=settings.device,
        outputs=settings.outputs.absolute(),
        interface=settings.interface,
        trust_local_users=settings.trust_local_users,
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
    """Adapt a replica group's sbatch flags to the check's one-node job."""
    startup = image.LOAD_TIMEOUT_SECONDS if image.uses_pyxis(settings.container) else JOB_STARTUP_SECONDS
    flags = [flag for flag in flags_for_nodes(settings, 1) if not flag.startswith(("--no-kill", "--time="))]
    return [*flags, "--no-requeue", f"--time={math.ceil((request.seconds + startup) / 60)}"]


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

    name = f"tft-gpu-check-{secrets.token_hex(4)}"
    output = folder / f"{name}.out"
    job = DiagnosticJob(slurm, name, output)
    request_json = TypeAdapter(CheckRequest).dump_json(request).decode()
    try:
        with stop_on_signals():
            job.submit(job_flags(request, settings), JOB_SCRIPT, [request_json], echo)
            return _follow_job(job, JobOutput(output, echo), wait, request.seconds)
    except (KeyboardInterrupt, KitError):
        job.cancel()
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


def _follow_job(job: DiagnosticJob, output: JobOutput, wait: float, run_seconds: float) -> int:
    """Print the job's output and return its exit code. A job that may still run is not cancelled."""
    try:
        job.wait(wait, outage_seconds=wait + run_seconds, poll=output.poll)
    except QueryError as error:
        output.echo(str(error))
        output.echo(
            f"the job stays in the queue, and writes to {output.path}. To cancel it, run `scancel {job.job_id}`"
        )
        return QueryError.exit_code
    job.wait_for_output(output.poll)
    if output.exit_code is None:
        raise KitError(f"job {job.job_id} ended before the checks were complete: see its output above")
    return output.exit_code
