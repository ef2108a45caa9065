"""Why ranks have failed, and which of several failures is the cause of the others."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from launcher.common.exit_causes import Cause, ExitInfo, format_reason
from launcher.common.output import strip_ansi
from launcher.recovery.hangs.rank_stacks import (
    COLLECTIVE_TIMEOUT_TEXT,
    PEER_EXITED_TEXT,
    read_abort_reason,
    read_log_tail,
)
from launcher.train.failure import UNKNOWN_SIGNAL

#: Seconds in which other ranks fail because one has given up. Who waits for a rank that has failed by itself gives up
#: much later: after a time limit.
CASCADE_WINDOW_SECONDS = 5.0
#: Exit code with which a program refuses its arguments. Python ends with it, too, if it cannot read the script.
USAGE_EXIT_CODE, CANNOT_READ_SCRIPT = 2, "can't open file"
#: How Apptainer and pyxis say that an image does not start, and exit code of a shell if there is no such program.
IMAGE_ERROR_PATTERN, NOT_FOUND_EXIT_CODE = (
    re.compile(r"^(?:FATAL: .*|.*error: pyxis: (?!child ).*)$", re.MULTILINE),
    127,
)
#: What srun says of a program that has ended.
SRUN_PREFIX = "srun: "
#: Signal of a program that uses memory which is not its own.
SEGFAULT = "SIGSEGV"
#: Signals that a program names, below zero, if it ends with the status of the one that it has run.
WRAPPED_SIGNAL_CODES = {
    -number % 256: -number for number in (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS)
}
#: How Python ends the traceback of an exception. torch puts the rank before it.
EXCEPTION_PATTERN = re.compile(r"^(?:\[rank\d+\]: )?([\w.]*(?:Error|Exception|Interrupt)(?::.*|$))", re.MULTILINE)
#: Lines at the end of an output in which it is looked for. An exception before them was harmless.
TAIL_LINES = 30
#: What torchrun adds when a rank has failed, with an exception of its own.
TORCHRUN_OUTPUT_PATTERN = re.compile(r"^(?!\s|\[rank).*torch.distributed.elastic", re.MULTILINE)
#: How torchrun says that a signal has killed a rank.
TORCHRUN_SIGNAL_PATTERN = re.compile(r"failed \(exitcode: (-\d+)\) local_rank")
#: Matches the errors that gloo, NCCL and torch's store raise in a healthy rank after another rank has exited.
LOST_PEER_PATTERN = re.compile(
    f"Connection (?:closed|reset) by (?:remote )?peer|Connection was likely closed|{PEER_EXITED_TEXT}"
)
#: Where Linux counts what has happened to the memory of this node.
VMSTAT_PATH = Path("/proc/vmstat")


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Why ranks have ended."""

    reason: str
    """In words, for people."""
    ending: ExitInfo = field(default_factory=ExitInfo)
    """The reason in fields, for decisions."""
    t: float = 0.0
    """When, Unix seconds."""
    killed: bool = False
    """Whether they were ended from outside. Other ranks then fail because of that."""
    node: str = ""
    """On which of several nodes."""
    output: str = ""
    """File with the full output of the rank."""

    is_sudden: bool = False
    """Whether a rank has crashed or hangs, or a shell script has failed in another command than its training. Then the
    training may have come to its end before. Otherwise a program has ended with an error that may be that of the
    training."""
    lost_peer: bool = False
    """True if the rank's own error shows that another rank exited first."""

    @property
    def may_be_secondary(self) -> bool:
        """Whether the rank may have failed only because another one has closed its connections to it."""
        return not self.killed and self.ending.cause is Cause.CRASH

    @classmethod
    def unhealthy_node(cls, problem: str, *, node: str = "") -> Failure:
        """A node that cannot run its ranks."""
        cause = Cause.UNFIT_NODE
        return cls(
            reason=format_reason(cause, problem), ending=ExitInfo(cause=cause), t=time.time(), killed=True, node=node
        )

    @classmethod
    def lost_node(cls, node: str) -> Failure:
        """A node that does not answer, or that Slurm has taken from the task."""
        ending = ExitInfo(cause=Cause.NODE_DOWN)
        return cls(reason=f"{node} is lost", ending=ending, t=time.time(), killed=True, node=node)


def sort_root_cause_first(failures: Iterable[Failure]) -> list[Failure]:
    """Failures of ranks that have ended together, the cause first."""
    found = sorted(failures, key=lambda failure: (failure.lost_peer, not failure.killed, failure.t))
    gave_up = next((failure for failure in found if failure.ending.cause is Cause.HANG), None)
    # The first rank that gives up closes its connections, and others may end before it because of that.
    if gave_up and found[0].may_be_secondary and gave_up.t - found[0].t < CASCADE_WINDOW_SECONDS:
        found.remove(gave_up)
        found.insert(0, gave_up)
    return found


def unwrap_exit_code(error: Path, pid: int, code: int) -> int:
    """Exit code of the rank ``pid`` itself, or below zero the signal that has killed it. Who has started it says that
    in another way: `accelerate launch` by an exception in the file ``error``, torchrun in its log, a shell by a code
    above 128, and DeepSpeed by one near 256."""
    said: dict[str, Any] = {}
    with contextlib.suppress(OSError, ValueError):
        said = json.loads(error.read_text())
    if said.get("child", 0) < 0 and said["pid"] != pid:
        error.unlink()
        return int(said["child"])
    if not said and code > 0 and (told := TORCHRUN_SIGNAL_PATTERN.search(read_log_tail(error.with_suffix(".log")))):
        return int(told[1])
    if said:
        return code
    return 128 - code if code - 128 in {*map(int, signal.Signals)} else WRAPPED_SIGNAL_CODES.get(code, code)


def diagnose_rank_failure(log: Path, pid: int | None, code: int, node: str, kills_before: int) -> Failure:
    """How and why a rank has failed.

    Args:
        log: its output. The file has the number of the rank as its name.
        code: exit code of its process. If a signal has killed it: the number of that, below zero.
        node: its name, if there are several.
        kills_before: what `oom_kill_count` said before the rank started.
    """
    who = f"rank {log.stem}{f' (pid {pid})' if pid else ''}{node and f' on {node}'}"
    failure = partial(Failure, t=time.time(), node=node, output=str(log))
    aborted = read_abort_reason(log) if code == -signal.SIGABRT else ""
    if COLLECTIVE_TIMEOUT_TEXT in aborted:
        return failure(reason=f"{who} has waited too long for another rank", ending=ExitInfo(cause=Cause.HANG))

    # After an error of its GPU, torch may abort a rank before its exception has ended it.
    error = log.with_suffix(".error")
    if code > 0 or error.exists():
        return _failure_from_error_file(error, who, code, failure)

    name = "a signal" if code == -UNKNOWN_SIGNAL else signal.Signals(-code).name
    how = f"{who} was killed by {name}"
    if code in (-signal.SIGKILL, -UNKNOWN_SIGNAL) and oom_kill_count() > kills_before:
        no_memory = ExitInfo(cause=Cause.OUT_OF_MEMORY)
        return failure(reason=f"{how}: there was no memory left", ending=no_memory, killed=True)
    follows = PEER_EXITED_TEXT in aborted
    crash = ExitInfo(error="" if follows else name, is_mistake=name == SEGFAULT)
    reason = f"{how}: {aborted[:300]}".removesuffix(": ")
    return failure(reason=reason, ending=crash, killed=not follows, is_sudden=True, lost_peer=follows)


def _failure_from_error_file(error: Path, who: str, code: int, failure: partial[Failure]) -> Failure:
    """Why a rank has ended by itself. It writes that to a file, if it ends with an exception."""
    how = f"exited with code {code}" if code > 0 else "failed"
    said = {"t": time.time(), "message": "", **ExitInfo().as_fields()}
    with contextlib.suppress(OSError, ValueError):
        said |= json.loads(error.read_text())

    ending = ExitInfo.from_event(said)
    message = strip_ansi(said["message"]) or read_last_error(error.with_suffix(".log"))
    if code == USAGE_EXIT_CODE and ending.cause is Cause.CRASH and CANNOT_READ_SCRIPT not in message:
        ending = replace(ending, cause=Cause.ARGUMENTS)
    if ending.cause is Cause.CRASH and (code == NOT_FOUND_EXIT_CODE or IMAGE_ERROR_PATTERN.match(message)):
        ending = replace(ending, cause=Cause.ENVIRONMENT)
    reason = message if ending.cause is Cause.UNFIT_NODE else f"{who} {how}: {message}".removesuffix(": ")
    return failure(reason=reason, ending=ending, t=said["t"], lost_peer=bool(LOST_PEER_PATTERN.search(said["message"])))


def read_last_error(log: Path) -> str:
    """What the output of a rank says of its end: the newest exception, or else the last line; empty without one. A
    program may have caught the exception, and have ended with a hint."""
    said = TORCHRUN_OUTPUT_PATTERN.split(strip_ansi(read_log_tail(log)), maxsplit=1)[0]
    lines = [line for line in said.strip().splitlines()[-TAIL_LINES:] if not line.startswith(SRUN_PREFIX)]
    text = "\n".join(lines)
    return (EXCEPTION_PATTERN.findall(text)[-1:] or IMAGE_ERROR_PATTERN.findall(text) or lines[-1:] or [""])[0].strip()[
        :300
    ]


def oom_kill_count() -> int:
    """How many processes Linux has killed since this node started, because there was no memory left."""
    with contextlib.suppress(OSError):
        found = re.search(r"^oom_kill (\d+)", VMSTAT_PATH.read_text(), re.MULTILINE)
        return int(found[1]) if found else 0
    return 0
