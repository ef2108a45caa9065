"""Checks that run plain torchrun scripts under `launcher submit`, with the commands that a user would run."""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from launcher.common.import_paths import PACKAGE_PARENT, module_argv
from launcher.common.network import free_port
from launcher.node.hangs.blocking_ranks import POLL_INTERVAL_SECONDS
from launcher.tools.gpu_check.check_context import CheckContext, Problem
from launcher.tools.gpu_check.check_process import print_logs_on_error
from launcher.tools.gpu_check.machine import nvml_handle
from launcher.tools.gpu_check.script_progress import SCRIPTS_DIR, ScriptProgress

#: The script's ``--hang-after``.
HANG_AFTER_SECONDS = 30
#: Timeouts for a command that queries the run, and for the run to exit after Ctrl-C.
QUERY_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 30.0
#: The statement in which ``plain_train.py`` hangs.
HANG_STATEMENT = "time.sleep(24 * 3600)"
#: A step at which ``plain_train.py`` has saved a checkpoint.
SAVED_STEP = 15
#: GPU memory that libraries may keep allocated after training.
LIBRARY_MIB = 100
#: The layer width, batch size and steps per turn of ``busy_train.py``.
BUSY_ARGS = ("512", "256", "200")
SMALL_BUSY_ARGS = ("8", "1", "10")
#: Duration of the comparison. The launcher samples stacks once a minute, which must not leave a process on a GPU.
COMPARISON_SECONDS = 120.0
SMALL_COMPARISON_SECONDS = 5.0


def check_torchrun(context: CheckContext) -> Iterator[str]:
    """Check that a script recovers from failures, and can free its memory."""
    last_rank = _rank_count(context) - 1
    with tempfile.TemporaryDirectory(prefix="gpu-check-") as name:
        folder = Path(name)
        progress = ScriptProgress(folder)
        command = _supervised(context, _torchrun(context, "plain_train.py", folder), folder)
        with _running(context, command, folder):
            context.wait_for(lambda: progress.latest_step > SAVED_STEP, f"step {SAVED_STEP}")
            yield f"- `submit -- torchrun --nproc-per-node {last_rank + 1} plain_train.py` trains"
            time.sleep(POLL_INTERVAL_SECONDS)  # Lets the launcher check once for a blocking rank.
            findings = json.loads(_query(context, folder, "monitor", "--once", "--json"))["findings"]
            warnings = "; ".join(finding["message"] for finding in findings)
            yield f"- training continues; monitor warnings: {warnings or 'none'}"

            progress.signal(last_rank, signal.SIGSTOP)
            yield f"- a rank was stopped, and {_time_recovery(context, progress):.0f} s later training resumed"

            progress.sleep_file.touch()
            context.wait_for(lambda: not progress.sleep_file.exists(), "the injected hang")
            yield _judge_stacks(_query(context, folder, "stacks"), last_rank)
            seconds = _time_recovery(context, progress)
            yield f"- {seconds:.0f} s later training resumed, with a hang timeout of {HANG_AFTER_SECONDS} s"

    with tempfile.TemporaryDirectory(prefix="gpu-check-") as name:
        folder = Path(name)
        command = _supervised(context, _torchrun(context, "release_memory.py", folder), folder)
        with _running(context, command, folder) as process:
            context.wait_for(lambda: process.poll() is not None, "the end of the script")
            remaining = max(int((folder / f"{rank}.left").read_text()) >> 20 for rank in range(last_rank + 1))
    if remaining < LIBRARY_MIB:
        yield f"- after training, the script frees its memory: {remaining} MiB remain allocated"
    else:
        yield Problem(f"- after training, the script does **NOT** free its memory: {remaining} MiB remain allocated")


def _time_recovery(context: CheckContext, progress: ScriptProgress) -> float:
    """Measure the seconds until the script passes its latest step."""
    start, latest = time.monotonic(), progress.latest_step
    context.wait_for(lambda: progress.latest_step > latest + 2, "a new step")  # Two steps may be in progress.
    return time.monotonic() - start


def _judge_stacks(stacks: str, rank: int) -> str:
    """Report whether `launcher stacks` locates the hung rank."""
    source = (SCRIPTS_DIR / "plain_train.py").read_text().splitlines()
    line = next(number for number, text in enumerate(source, 1) if HANG_STATEMENT in text)
    summary = "; ".join(stacks.splitlines())
    if re.search(rf"^plain_train\.py:{line} .*\brank {rank}\b", stacks, re.MULTILINE):
        return f"- a rank sleeps in its code, and the run reports the line: {summary}"
    return Problem(f"- a rank sleeps in its code, but the run does **NOT** report the line: {summary}")


def check_hooks(context: CheckContext) -> Iterator[str]:
    """Measure the step time and the GPU processes that the launcher adds."""
    gpus, is_small = context.machine.gpus, context.request.is_small
    if context.machine.is_exclusive:
        yield "- skipped: two scripts cannot share GPUs in exclusive mode"
        return

    args = SMALL_BUSY_ARGS if is_small else BUSY_ARGS
    with tempfile.TemporaryDirectory(prefix="gpu-check-") as name, contextlib.ExitStack() as stack:
        plain, hooked = Path(name, "plain"), Path(name, "hooked")
        command = [*_torchrun(context, "busy_train.py", plain, f"--master-port={free_port()}"), *args]
        stack.enter_context(_running(context, command, plain))
        _time_turn(context, plain)  # The first turn includes the warm-up.
        processes_before = count_processes(gpus)
        command = _supervised(context, [*_torchrun(context, "busy_train.py", hooked), *args], hooked)
        stack.enter_context(_running(context, command, hooked))
        _time_turn(context, hooked)

        deadline = time.monotonic() + (SMALL_COMPARISON_SECONDS if is_small else COMPARISON_SECONDS)
        turns = []
        while time.monotonic() < deadline:
            turns.append((_time_turn(context, plain), _time_turn(context, hooked)))
        added = [now - before for now, before in zip(count_processes(gpus), processes_before, strict=True)]

    overhead = median(with_hooks / without for without, with_hooks in turns) - 1
    yield f"- a step takes {1000 * median(without for without, _ in turns):.2f} ms; with hooks: {overhead:+.1%}"
    if gpus:
        yield judge_added_processes(added)


def judge_added_processes(added: Sequence[int]) -> str:
    """Require exactly one new process on each GPU, which is the script's rank."""
    if max(added) > 1:
        return Problem(f"- the command with hooks added {added} processes to the GPUs: **more than one per GPU**")
    if min(added) < 1:
        return Problem(
            "- the processes on the GPUs could **NOT** be counted, because another program used the GPUs or NVML does "
            "not list processes; repeat the check on an idle node"
        )
    return "- the command with hooks has one process on each GPU, as expected"


def _time_turn(context: CheckContext, folder: Path) -> float:
    """Let ``busy_train.py`` run one turn, and return its seconds per step."""
    result = folder / "took"
    (folder / "go").touch()
    context.wait_for(result.exists, "the end of the script's turn")
    seconds = float(result.read_text().split()[0])
    result.unlink()
    return seconds


def count_processes(gpus: Sequence[str]) -> list[int]:
    """Return the number of processes on each GPU, or 0 where NVML cannot list them, as on some MIG instances."""
    import pynvml

    counts = [0] * len(gpus)
    for index, gpu in enumerate(gpus):
        with contextlib.suppress(pynvml.NVMLError):
            counts[index] = len(pynvml.nvmlDeviceGetComputeRunningProcesses(nvml_handle(gpu)))
    return counts


def _rank_count(context: CheckContext) -> int:
    return len(context.machine.gpus) or 2


def _torchrun(context: CheckContext, script: str, folder: Path, *torchrun_flags: str) -> list[str]:
    """Copy a script to ``folder``, and return its torchrun command.

    Stack summaries skip the frames of installed packages, so the script cannot run in place.
    """
    folder.mkdir(exist_ok=True)
    copy = shutil.copy(SCRIPTS_DIR / script, folder)
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={_rank_count(context)}"]
    return [*torchrun, *torchrun_flags, str(copy), str(folder)]


def _supervised(context: CheckContext, command: Sequence[str], folder: Path) -> list[str]:
    options = ["--cluster=local", f"--device={context.request.device}", f"--outputs={folder}"]
    return [*module_argv("launcher"), "submit", *options, f"--hang-after={HANG_AFTER_SECONDS}", "--", *command]


def _query(context: CheckContext, folder: Path, *args: str) -> str:
    argv = [*module_argv("launcher"), *args, f"--outputs={folder}"]
    timeout = QUERY_TIMEOUT_SECONDS * context.request.patience
    return subprocess.run(argv, stdout=subprocess.PIPE, text=True, timeout=timeout, check=False).stdout


@contextlib.contextmanager
def _running(context: CheckContext, command: Sequence[str], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command with closed ports, and stop it with Ctrl-C when the block exits."""
    shutil.copy(SCRIPTS_DIR / "private_torchrun.py", folder / "sitecustomize.py")
    env = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")])),
        "GPU_CHECK_KIT": PACKAGE_PARENT,
        "GPU_CHECK_KEY": secrets.token_hex(),
        "GPU_CHECK_TRUST_LOCAL_USERS": context.request.trust_local_users,
    }
    log = folder / "run.log"
    with log.open("w") as output:
        process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        with print_logs_on_error(log):
            yield process
    finally:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
