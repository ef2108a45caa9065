"""Why a replica group ended, and what follows: enums, and their words.

The launcher of the group says it in the ``exit`` event, in fields. The sentence beside them is for people, and no
decision reads it. Version 1.0 wrote the sentence alone: `parse_legacy_reason` is for its runs.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing import Self  # ranks in an environment of the user's own may have Python 3.10


class Cause(enum.Enum):
    """Why a replica group was lost. Events have the names, people read the values."""

    NODE_DOWN = "node down"
    NODE_UNREACHABLE = "node unreachable"
    CRASH = "process crash"
    OUT_OF_MEMORY = "out of memory"
    KILL_REQUEST = "kill request"
    HANG = "hang"
    PREEMPTED = "preempted"
    TIME_LIMIT = "time limit"
    MOVED = "moved to another node"
    REQUEUED = "requeued by a person"
    CANCELLED = "cancelled by a person"
    LIGHTHOUSE_LOST = "lighthouse lost"
    UNFIT_NODE = "unfit node"
    ENVIRONMENT = "the environment does not fit the node"
    ARGUMENTS = "wrong arguments"
    NOT_FINITE = "a gradient is not finite"
    DIVERGES = "the training diverges"
    STARTS_OVER = "the script begins anew"  # version 1.4 has ended runs for that
    GROUPS_APART = "the replica groups train apart"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class ExitInfo:
    """Why the ranks of a replica group have ended, in fields."""

    cause: Cause = Cause.CRASH
    error: str = ""
    """Which error it was, and where it was raised. Equal if the same error comes again; empty: it is not known."""
    is_mistake: bool = False
    """Whether a program fails with it again, on any node."""

    @classmethod
    def from_event(cls, event: Mapping[str, Any]) -> Self:
        """What an ``exit`` event says."""
        if "cause" not in event:
            return cls(cause=parse_legacy_reason(str(event.get("reason"))))
        known = Cause.__members__.get(event["cause"], Cause.UNKNOWN)
        return cls(cause=known, error=event.get("error", ""), is_mistake=event.get("is_mistake", False))

    def as_fields(self) -> dict[str, Any]:
        """This ending for an event, or for a file."""
        return {"cause": self.cause.name, "error": self.error, "is_mistake": self.is_mistake}


class Next(enum.Enum):
    """What follows a failure of a replica group."""

    HERE = "restarted in place"
    ELSEWHERE = "requeued"
    NEVER = "given up"


#: Seconds for which a node obeys the guardian when that wants a group to restart. Later, the reason may be gone.
RESTART_SECONDS = 60.0


class RankExit(SystemExit):
    """Ends a rank for a cause that is known, with a line for its log."""

    def __init__(self, line: str, cause: Cause, error: str = "") -> None:
        super().__init__(line)
        self.exit_info = ExitInfo(cause=cause, error=error or cause.name)


# -- sentences -----------------------------------------------------------------------------------

#: What the reason of a group begins with that has hung, by what was seen of it.
HANG_PREFIXES = ("hung: ", "stopped: ", "stuck: ")
#: Why a group leaves that comes near its time limit: a requeue gives it another one.
TIME_IS_UP = "its time limit is near"
#: Why a group leaves whose run is cancelled.
CANCELLED_REASON = "the run is cancelled"
#: Why a group leaves whose node is wanted back, or may fail soon.
MOVES = "it moves to another node"


def format_reason(cause: Cause, text: str) -> str:
    """A reason that begins with its cause."""
    return f"{cause.value}: {text}"


def strip_cause_prefix(cause: Cause, text: str) -> str:
    """A reason without the words for its cause, where these are printed beside it."""
    for start in (f"{cause.value}: ", *HANG_PREFIXES):
        text = text.removeprefix(start)
    return text


def is_oom_message(words: str) -> bool:
    """Whether a library says that there was not enough memory."""
    return bool(_OOM_PATTERN.search(words))


_OOM_PATTERN = re.compile(r"out of memory|OutOfMemory|allocate memory|MemoryError|bad_alloc", re.IGNORECASE)


# -- runs of version 1.0 -------------------------------------------------------------------------


def parse_legacy_reason(reason: str) -> Cause:
    """The cause of an ending, from the sentence that version 1.0 has written."""
    if "stopped by" in reason:
        return Cause.UNKNOWN
    if reason.startswith(HANG_PREFIXES):
        return Cause.HANG
    if reason.startswith(MOVES):
        return Cause.MOVED
    if reason.startswith(TIME_IS_UP):
        return Cause.TIME_LIMIT
    if reason.startswith(f"{Cause.UNFIT_NODE.value}: "):
        return Cause.UNFIT_NODE
    if Cause.DIVERGES.value in reason:
        return Cause.DIVERGES
    if re.search(r"a gradient of step \d+ is infinite", reason):
        return Cause.NOT_FINITE
    return Cause.OUT_OF_MEMORY if is_oom_message(reason) else Cause.CRASH
