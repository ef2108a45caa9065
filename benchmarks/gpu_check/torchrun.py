"""Check that a plain torchrun script recovers from a stopped rank and from a hang, and that the line is reported."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.arena import REPOSITORY, until
from benchmarks.gpu_check.machine import Machine, last_words
from benchmarks.progress import SCRIPT, Progress
from launcher.recovery.hangs.blocking_ranks import POLL_INTERVAL_SECONDS

LAUNCHER = (sys.executable, "-m", "launcher")
#: Where the script sleeps if it is told to.
BUG = "time.sleep(24 * 3600)"
#: Steps after which it has saved some.
SOME = 15
#: Script that frees its memory, and MiB that libraries keep of it.
FREES, LIBRARIES = Path(__file__).with_name("two_trainings.py"), 100
#: Seconds for which the script may stand still.
HANG_AFTER = 30
#: Seconds for the run to end after Ctrl-C.
END_SECONDS = 30.0


def answers(machine: Machine) -> Iterator[str]:
    """Type what a user types, and break it."""
    ranks = len(machine.gpus) or 2
    with tempfile.TemporaryDirectory(prefix="gpu-check-") as folder, training(machine, ranks, Path(folder)) as progress:
        until(lambda: progress.newest > SOME, "it trains")
        yield f"- `submit -- torchrun --nproc-per-node {ranks} {SCRIPT.name}` trains"
        time.sleep(POLL_INTERVAL_SECONDS)  # until the launcher has looked for a slow rank
        yield f"- training continues; monitor warnings: {alarms(progress.folder) or 'none'}"

        progress.signal(ranks - 1, signal.SIGSTOP)
        yield f"- a rank was stopped, and {seconds_to_a_new_step(progress):.0f} s later training resumed"

        progress.bug.touch()
        until(lambda: not progress.bug.exists(), "a rank sleeps")
        yield f"- a rank sleeps in its code, and the run {verdict(progress.folder, ranks - 1)}"
        late = seconds_to_a_new_step(progress)
        yield f"- {late:.0f} s later training resumed, with a hang timeout of {HANG_AFTER} s"

    with tempfile.TemporaryDirectory(prefix="gpu-check-") as folder:
        subprocess.run(command(machine, ranks, FREES, Path(folder)), cwd=REPOSITORY, check=True)
        left = max(int(path.read_text()) >> 20 for path in Path(folder).glob("*.left"))
        frees = "frees its memory" if left < LIBRARIES else "does NOT free its memory"
        yield f"- after training, the script {frees}: {left} MiB remain allocated"


def alarms(outputs: Path) -> str:
    """What the monitor warns of."""
    asked = [*LAUNCHER, "monitor", "--once", "--json", f"--outputs={outputs}"]
    said = subprocess.run(asked, cwd=REPOSITORY, stdout=subprocess.PIPE, timeout=60, check=False).stdout
    return "; ".join(finding["message"] for finding in json.loads(said)["findings"])


def seconds_to_a_new_step(progress: Progress) -> float:
    began, before = time.monotonic(), progress.newest
    until(lambda: progress.newest > before + 2, "a new step")  # two may have been under way
    return time.monotonic() - began


def command(machine: Machine, ranks: int, script: Path, folder: Path) -> list[str]:
    """Run a script with the launcher."""
    submit = ["submit", "--cluster=local", f"--device={machine.device}", f"--outputs={folder}"]
    torchrun = [str(Path(sys.executable).with_name("torchrun")), f"--nproc-per-node={ranks}", str(script), str(folder)]
    return [*LAUNCHER, *submit, f"--hang-after={HANG_AFTER}", "--", *torchrun]


@contextlib.contextmanager
def training(machine: Machine, ranks: int, folder: Path) -> Iterator[Progress]:
    """The script in a run without Slurm."""
    with running(command(machine, ranks, SCRIPT, folder), folder / "run.log"):
        yield Progress(folder)


@contextlib.contextmanager
def running(words: Sequence[str], log: Path) -> Iterator[None]:
    """A command, until it gets Ctrl-C."""
    with log.open("w") as output:
        run = subprocess.Popen(words, cwd=REPOSITORY, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        with last_words(log):
            yield
    finally:
        run.send_signal(signal.SIGINT)
        try:
            run.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            run.kill()
            run.wait()


def verdict(outputs: Path, rank: int) -> str:
    """Whether ``stacks`` reports the line in which a rank sleeps."""
    asked = [*LAUNCHER, "stacks", f"--outputs={outputs}"]
    said = subprocess.run(asked, cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=True).stdout
    bug = next(n for n, line in enumerate(SCRIPT.read_text().splitlines(), 1) if BUG in line)
    is_right = re.search(rf"^{re.escape(SCRIPT.name)}:{bug} .*\brank {rank}\b", said, re.MULTILINE)
    return f"{'reports the line' if is_right else 'does NOT report the line'}: {'; '.join(said.splitlines())}"
