"""Run one check in a subprocess with a time limit, and keep the lines that it reported before a crash or hang."""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from launcher.common.import_paths import module_argv
from launcher.common.parent import die_with_parent
from launcher.common.system import signals_ignored
from launcher.lighthouse import process as lighthouse_process
from launcher.tools.gpu_check.catalog import GRACE_SECONDS, Check
from launcher.tools.gpu_check.check_context import CheckContext, Problem

#: Characters from the end of a failed check's output, and from the end of each log of its runs, that the report shows.
OUTPUT_TAIL_CHARS = 8000
LOG_TAIL_CHARS = 1000
#: Exit code of a check that completed, but reported a `Problem`.
PROBLEM_EXIT_CODE = 3


class CheckOutcome(NamedTuple):
    """The result of one check."""

    text: str
    """The check's section of the report, in Markdown."""
    passed: bool


def run_check(check: Check, context: CheckContext) -> CheckOutcome:
    """Run ``check`` within its time limit, and then stop all processes that it started."""
    lines, log = context.folder / f"{check.name}.md", context.folder / f"{check.name}.log"
    lines.write_text("")
    argv = [*module_argv(__name__), check.function, str(lines), TypeAdapter(CheckContext).dump_json(context).decode()]
    patience = context.request.patience
    with log.open("w") as output:
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)
    try:
        code = process.wait(check.seconds * patience)
        failure = "" if code in (0, PROBLEM_EXIT_CODE) else f"the check exited with code {code}"
    except subprocess.TimeoutExpired:
        failure = (
            f"the check timed out after {check.seconds * patience:.0f} s. On a busy machine, try --patience "
            f"{2 * patience:g}"
        )
    finally:
        with signals_ignored():
            _stop_process_group(process, GRACE_SECONDS * patience)

    text = lines.read_text(encoding="utf-8")
    if failure:
        tail = log.read_text(errors="replace")[-OUTPUT_TAIL_CHARS:].strip()
        text += f"- **FAILED**: {failure}\n\n"
        text += f"<details><summary>Last lines of output</summary>\n\n```\n{tail}\n```\n</details>"
    return CheckOutcome(text.rstrip(), passed=not failure and process.returncode == 0)


def _stop_process_group(process: subprocess.Popen[bytes], grace_seconds: float) -> None:
    """Interrupt a check so that it cancels its runs, and then kill its processes."""
    if process.poll() is None:
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(grace_seconds)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    with contextlib.suppress(subprocess.TimeoutExpired):  # A process that is blocked in the driver does not exit.
        process.wait(1.0)


@contextlib.contextmanager
def print_logs_on_error(*logs: Path) -> Iterator[None]:
    """Print the end of each log if the block fails or is interrupted, so that the report includes it."""
    try:
        yield
    except BaseException:
        for log in filter(Path.exists, logs):
            tail = log.read_text(errors="replace")[-LOG_TAIL_CHARS:].strip()
            print(f"The end of {log.name}:\n{tail}\n", flush=True)
        raise


def main(function: str, lines_path: str, context_json: str) -> int:
    """Run a check in this process, and write each line as soon as it is yielded."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # Shells make background commands ignore it.
    context = TypeAdapter(CheckContext).validate_json(context_json)
    lighthouse_process.START_TIMEOUT_SECONDS *= context.request.patience

    module, _, name = function.partition(":")
    has_problem = False
    with open(lines_path, "w", encoding="utf-8") as lines:
        for line in getattr(importlib.import_module(module, __package__), name)(context):
            has_problem |= isinstance(line, Problem)
            print(line, file=lines, flush=True)
    return PROBLEM_EXIT_CODE if has_problem else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
