"""Run the requested checks on this machine, and write the report. This is also the entry point of the Slurm job."""

from __future__ import annotations

import math
import os
import resource
import sys
import time
from collections.abc import Mapping

from pydantic import TypeAdapter

from launcher.common.errors import LAUNCHER, KitError, QueryError, UsageError
from launcher.common.locks import acquire_lock
from launcher.common.system import Echo, stop_on_signals
from launcher.run.directory import Outputs
from launcher.tools.gpu_check.catalog import GRACE_SECONDS
from launcher.tools.gpu_check.check_context import CheckContext, CheckRequest
from launcher.tools.gpu_check.check_process import run_check
from launcher.tools.gpu_check.machine import detect_machine

#: Starts the last line of the Slurm job's output, which contains the exit code.
EXIT_CODE_PREFIX = "GPU_CHECK_EXIT_CODE="
#: Timeout for importing torch, which may take minutes on a network file system.
TORCH_TIMEOUT_SECONDS = 300.0
#: The limits that ``slurm/common.sh`` raises for training. InfiniBand fails with a low limit on locked memory.
RAISED_LIMITS = (
    *(resource.RLIMIT_CPU, resource.RLIMIT_DATA, resource.RLIMIT_MEMLOCK, resource.RLIMIT_AS),
    *(resource.RLIMIT_FSIZE, resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC),
)
#: Prefixes of the variables that configure the user's runs, such as their storage, alerts and lighthouse.
RUN_VARIABLE_PREFIXES = ("TFT_", "TORCHFT_LIGHTHOUSE", "WANDB_")


def run_suite(request: CheckRequest, echo: Echo) -> int:
    """Run the checks, write the report, and return the exit code.

    This changes the environment and the resource limits of this process, which the checks inherit.
    """
    deadline = time.monotonic() + request.seconds
    outputs = Outputs(request.outputs)
    outputs.gpu_check.mkdir(parents=True, exist_ok=True)
    lock = acquire_lock(outputs.gpu_check / ".lock")
    if lock is None:
        raise UsageError(f"another GPU check is using {outputs.gpu_check}: wait for it, or choose other --outputs")

    with lock, stop_on_signals():
        report_path = os.path.relpath(outputs.gpu_check_report)
        echo(f"This takes at most {math.ceil(request.seconds / 60)} minutes. The report is written to {report_path}.\n")
        context = _prepare(request)
        with outputs.gpu_check_report.open("w", encoding="utf-8") as report:

            def publish(text: str) -> None:
                echo(text)
                print(text, file=report, flush=True)

            code = run_checks(context, deadline, publish)
    echo(f"\nPlease attach {report_path} to an issue.")
    return code


def run_checks(context: CheckContext, deadline: float, publish: Echo) -> int:
    """Run the checks that fit before the monotonic ``deadline``, and return the exit code.

    A check never gets less than its time limit, because its timeout would then be mistaken for a hang.
    """
    request = context.request
    publish(f"# GPU check, {time.strftime('%Y-%m-%d')}\n\n{context.machine.description}")
    failed, skipped = [], []
    for check in request.checks:
        publish(f"\n## {check.title}\n")
        if time.monotonic() + (check.seconds + GRACE_SECONDS) * request.patience > deadline:
            skipped.append(check.name)
            publish("- not run: too little time was left")
            continue
        outcome = run_check(check, context)
        publish(outcome.text)
        if not outcome.passed:
            failed.append(check.name)

    names = f": {', '.join(failed)}" if failed else ""
    publish(f"\n**{len(failed) or 'None'} of {len(request.checks) - len(skipped)} checks failed**{names}")
    if skipped:
        publish(f"\nTo run the remaining checks: `{LAUNCHER} gpu-check --only {','.join(skipped)}`")
    return KitError.exit_code if failed else QueryError.exit_code if skipped else 0


def check_environment(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for the checks, without the user's run settings."""
    kept = {name: value for name, value in env.items() if not name.startswith(RUN_VARIABLE_PREFIXES)}
    return {"NCCL_DEBUG": "WARN", **kept}


def _prepare(request: CheckRequest) -> CheckContext:
    """Raise this process's limits, replace its environment, and detect the GPUs."""
    for limit in RAISED_LIMITS:
        _, hard = resource.getrlimit(limit)
        resource.setrlimit(limit, (hard, hard))
    env = check_environment(os.environ)
    os.environ.clear()
    os.environ.update(env)

    return CheckContext(request, detect_machine(request.device, TORCH_TIMEOUT_SECONDS * request.patience))


def main(request_json: str) -> int:
    """Run the checks in the Slurm job, and print the exit code for the submitter."""
    try:
        code = run_suite(TypeAdapter(CheckRequest).validate_json(request_json), lambda line: print(line, flush=True))
    except KitError as error:
        print(f"error: {error}", flush=True)
        code = error.exit_code
    print(f"{EXIT_CODE_PREFIX}{code}", flush=True)
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
