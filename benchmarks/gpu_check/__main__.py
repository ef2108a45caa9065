"""Run the GPU checks and write the report: ``python -m benchmarks.gpu_check``."""

from __future__ import annotations

import argparse
import contextlib
import importlib
import math
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks import arena
from benchmarks.arena import REPOSITORY
from benchmarks.gpu_check.machine import Machine, NoGpuError, require_torch
from launcher.common.parent import die_with_parent
from launcher.data.assets import debug
from launcher.lighthouse import process as lighthouses

REPORT = REPOSITORY / "outputs" / "gpu-check.md"
#: What the parts print, and what they answer.
FOLDER = REPOSITORY / "outputs" / "gpu-check"
#: Seconds for a part to end its runs after its time is up.
GRACE = 30.0
#: Last characters of the output of a part that fails: what its runs have said last, and where it has failed.
TAIL = 8000


class Part(NamedTuple):
    """One question."""

    name: str
    title: str
    module: str
    """Its function ``answers`` yields the lines of the answer."""
    seconds: float
    """Time limit."""
    words: tuple[str, ...] = ()
    """More arguments of that function."""


#: The most dangerous questions come first: a borrowed machine may be taken away after ten minutes.
PARTS = (
    Part("trainers", "Training with both trainers", "benchmarks.gpu_check.trainers", 300),
    Part("exchange", "Gradient exchange between replica groups", "benchmarks.gpu_check.exchange", 300),
    Part("averages", "Gradient exchange with torchtitan's trainer", "benchmarks.gpu_check.averages", 240),
    Part("memory", "Llama 3.1 8B memory and speed", "benchmarks.gpu_check.memory", 120),
    Part("torchrun", "Recovery of a torchrun script", "benchmarks.gpu_check.torchrun", 300),
    Part("hooks", "Hook overhead", "benchmarks.gpu_check.hooks", 200),
    Part("overhead", "Step overhead", "benchmarks.gpu_check.overhead", 180),
    Part("losses", "Recovery time", "benchmarks.gpu_check.losses", 300),
    Part("gradients", "Gradient reproducibility", "benchmarks.gpu_check.gradients", 300),
    Part("weights", "Weights after a failure", "benchmarks.gpu_check.weights", 400),
    Part("hang", "Hang detection", "benchmarks.gpu_check.hang", 120),
    Part("parallel", "Other kinds of parallelism", "benchmarks.gpu_check.parallel", 240),
    Part("health", "Health check", "benchmarks.gpu_check.health", 60),
)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu_check")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--only", type=chosen, default=PARTS, help=f"checks to run: {','.join(p.name for p in PARTS)}")
    parser.add_argument(
        "--patience", type=factor, default=1.0, help="multiplier for all timeouts, such as 3 on a busy machine"
    )
    parser.add_argument("--small", action="store_true", help="use small models, to test the checks themselves")
    parser.add_argument("--answer", nargs="+", help=argparse.SUPPRESS)  # this process is one part
    options = parser.parse_args()

    os.chdir(REPOSITORY)
    try:
        machine = Machine.here(options.device, is_small=options.small)
        if machine.device == "cuda" and not options.answer:
            require_torch()
    except NoGpuError as error:
        parser.error(str(error))
    arena.patience_factor = options.patience
    lighthouses.START_TIMEOUT_SECONDS *= options.patience
    if options.answer:
        answer(machine, *options.answer)
        return

    debug.build_debug_corpus(REPOSITORY / "outputs")
    seconds = sum(part.seconds for part in options.only) * options.patience
    print(
        f"This takes up to {seconds / 60:.0f} minutes. Results so far are in {REPORT.relative_to(REPOSITORY)}.\n",
        flush=True,
    )
    with REPORT.open("w", encoding="utf-8") as report:

        def echo(text: str) -> None:
            print(text, flush=True)
            print(text, file=report, flush=True)

        echo(f"# GPU check, {time.strftime('%Y-%m-%d')}\n\n{machine}")
        failed = check(options.only, machine, options.patience, echo)
        names = f": {', '.join(failed)}" if failed else ""
        echo(f"\n**{len(failed) or 'None'} of {len(options.only)} checks failed**{names}")
    print(f"\nPlease paste {REPORT.relative_to(REPOSITORY)} into an issue.")
    sys.exit(1 if failed else 0)


def factor(text: str) -> float:
    """A number above 0."""
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0, such as 3")


def chosen(names: str) -> Sequence[Part]:
    """Parts by their names, such as ``exchange,memory``."""
    by_name = {part.name: part for part in PARTS}
    if unknown := set(names.split(",")) - by_name.keys():
        raise argparse.ArgumentTypeError(f"unknown check {min(unknown)!r}")
    return [by_name[name] for name in names.split(",")]


def check(parts: Sequence[Part], machine: Machine, patience: float, echo: Callable[[str], None]) -> list[str]:
    """Run one part after the other.

    Returns:
        Names of those that have failed.
    """
    failed = []
    for part in parts:
        echo(f"\n## {part.title}\n")
        if not run(part, machine, patience, echo):
            failed.append(part.name)
    return failed


def run(part: Part, machine: Machine, patience: float, echo: Callable[[str], None]) -> bool:
    """Run a part in a process of its own, and say what it has answered, also if it does not end.

    Returns:
        Whether it has answered all.
    """
    FOLDER.mkdir(parents=True, exist_ok=True)
    answers, log = FOLDER / f"{part.name}.md", FOLDER / f"{part.name}.log"
    answers.unlink(missing_ok=True)
    argv = [sys.executable, "-m", "benchmarks.gpu_check", f"--device={machine.device}", f"--patience={patience}"]
    argv += [*(["--small"] if machine.is_small else []), "--answer", str(answers), part.module, *part.words]

    seconds = part.seconds * patience
    began = time.monotonic()
    with log.open("w") as output:
        process = subprocess.Popen(
            argv, cwd=REPOSITORY, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )

        why = ""
        try:
            code = process.wait(seconds)
            why = f"the check exited with code {code}" if code else ""
        except subprocess.TimeoutExpired:
            why = f"the check timed out after {seconds:.0f} s. On a busy machine, try --patience {2 * patience:g}"
        finally:
            end(process)

    if answers.exists():
        echo(answers.read_text().rstrip())
    if why:
        last = log.read_text(errors="replace")[-TAIL:].strip()
        echo(f"- **FAILED** after {time.monotonic() - began:.0f} s: {why}. Please open an issue with this report")
        echo(f"\n<details><summary>Last lines of output</summary>\n\n```\n{last}\n```\n</details>")
    return not why


def end(process: subprocess.Popen[bytes]) -> None:
    """End a part and all that it has started."""
    if process.poll() is None:
        process.send_signal(signal.SIGINT)  # it cancels its runs
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(GRACE)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def answer(machine: Machine, path: str, module: str, *words: str) -> None:
    """This process is a part: write each answer as soon as it is there."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # programs in the background of a shell ignore it
    os.environ.setdefault("NCCL_DEBUG", "WARN")  # or its errors would not say why
    with Path(path).open("w", encoding="utf-8") as answers:
        try:
            for line in importlib.import_module(module).answers(machine, *words):
                print(line, file=answers, flush=True)
        except Exception:
            traceback.print_exc()
            sys.exit(1)


if __name__ == "__main__":
    main()
