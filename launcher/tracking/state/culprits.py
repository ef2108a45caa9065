"""The rank that caused a hang or slowdown, and the stack traces of its replica group.

The group's launcher identifies that rank (`launcher/node/hangs/blamed_rank.py`) and reports it in an event.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Self

from launcher.common.events.event_types import BlameEvent, HangEvent


@dataclass(frozen=True, slots=True, kw_only=True)
class StackSummary:
    """The stack trace of one rank, or of several ranks that were at the same place."""

    ranks: str
    """The rank numbers, such as ``0-3, 5``."""
    trouble: str = ""
    """Why the ranks were not running, such as ``is stopped``."""
    line: str = ""
    """The line of user code that the ranks were executing."""
    lines: tuple[str, ...] = ()
    """The main thread's stack, innermost frame first."""

    @property
    def who(self) -> str:
        """A label such as ``rank 3`` or ``ranks 0-3: is stopped``."""
        name = f"rank {self.ranks}" if self.ranks.isdigit() else f"ranks {self.ranks}"
        return f"{name}: {self.trouble}" if self.trouble else name


@dataclass(frozen=True, slots=True, kw_only=True)
class Culprit:
    """The rank that the other ranks in its replica group are waiting for."""

    text: str
    """A human-readable description of the rank, what it failed to do, and its location."""
    rank: int
    node: str
    gpu: int
    line: str
    """The source location, such as ``my_loss.py:40``, or empty if it is unknown."""
    is_slow: bool
    """True if the rank is repeatedly late, False if it hangs."""
    stacks: tuple[StackSummary, ...] = ()
    """The stack traces of all ranks, starting with this one."""

    @classmethod
    def from_event(cls, event: BlameEvent) -> Self:
        return cls(
            text=event.text,
            rank=event.rank,
            node=event.node,
            gpu=event.gpu,
            line=event.line,
            is_slow=event.fault == "SLOW",
            stacks=parse_stacks(event.stacks if isinstance(event, HangEvent) else ()),
        )


def parse_stacks(entries: Iterable[dict[str, Any]]) -> tuple[StackSummary, ...]:
    return tuple(StackSummary(**{**entry, "lines": tuple(entry["lines"])}) for entry in entries)
