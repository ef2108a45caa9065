"""Follow srun's reports of failed tasks in a command's log.

A task that is killed by a signal cannot report its own death, and Slurm immediately kills whatever else remains of the
step on that node. srun's message is then the only evidence, and srun prints it while the other tasks are still running.
"""

from __future__ import annotations

import contextlib
import re
import signal
import time
from dataclasses import dataclass
from pathlib import Path

#: Matches, for example, ``srun: error: worker-1: tasks 8-9,12: Killed``.
TASK_FAILED = re.compile(r"srun: error: ([^\s:]+): tasks? ([\d,-]+): (.+?)(?: \(core dumped\))?\s*$")
#: Matches the messages with which srun starts to kill the remaining tasks of a step.
TEARDOWN = re.compile(r"srun: (?:.*Terminating (?:StepId|job step)|forcing job termination|Job step aborted)")
#: Exits within this time after such a message are attributed to the teardown. Slurm's default KillWait is 30 s.
TEARDOWN_WINDOW_SECONDS = 35.0
EXIT_CODE_PREFIX = "Exited with exit code "
OUT_OF_MEMORY = "Out Of Memory"
STATUS_BY_MESSAGE = {signal.strsignal(number): -number for number in signal.Signals} | {OUT_OF_MEMORY: -signal.SIGKILL}
#: Longest partial line that is kept between reads. A progress bar may never end its line.
MAX_LINE_BYTES = 4096
CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessExit:
    """The abnormal exit of a process, as reported by srun or torchrun."""

    t: float
    node: str
    status: int
    """Exit code, or the negated signal number."""
    pid: int = 0
    is_out_of_memory: bool = False
    is_in_teardown: bool = False
    """True if srun was already killing the step because of another task."""


class SrunLog:
    """Reads srun's reports of failed tasks incrementally from one log file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.bytes_read = 0
        self._partial = b""
        self._teardown_until = 0.0

    def read_new_exits(self) -> list[tuple[int, ProcessExit]]:
        """Return the task index and exit of each new failure, timed at this call."""
        lines: list[bytes] = []
        with contextlib.suppress(OSError), self._path.open("rb") as file:
            file.seek(self.bytes_read)
            while chunk := file.read(CHUNK_BYTES):
                self.bytes_read += len(chunk)
                *complete, partial = (self._partial + chunk).split(b"\n")
                self._partial = partial[-MAX_LINE_BYTES:]
                lines += [line for line in complete if b"srun: " in line]
        return [found for line in lines for found in self._parse(line.decode(errors="replace"))]

    def _parse(self, line: str) -> list[tuple[int, ProcessExit]]:
        if TEARDOWN.search(line):
            self._teardown_until = time.monotonic() + TEARDOWN_WINDOW_SECONDS
        if not (match := TASK_FAILED.search(line)):
            return []
        node, tasks, message = match.groups()
        code = message.removeprefix(EXIT_CODE_PREFIX)
        exited = ProcessExit(
            t=time.time(),
            node=node,
            status=int(code) if code.isdecimal() else STATUS_BY_MESSAGE.get(message, 1),
            is_out_of_memory=message == OUT_OF_MEMORY,
            is_in_teardown=time.monotonic() < self._teardown_until,
        )
        spans = re.findall(r"(\d+)(?:-(\d+))?", tasks)
        return [(task, exited) for first, last in spans for task in range(int(first), int(last or first) + 1)]
