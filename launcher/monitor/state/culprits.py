"""The rank to blame for a hang, and what all ranks did then: as their launcher tells it
(`launcher/recovery/hangs/blamed_rank.py`)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Self

from launcher.common.events import Event


@dataclass(frozen=True, slots=True, kw_only=True)
class StackSummary:
    """What one rank did, or several that did the same."""

    ranks: str
    """Which: ``0-3, 5``."""
    trouble: str = ""
    """Why they did not run: ``is stopped``, for example."""
    line: str = ""
    """In which line of the user's code they were."""
    lines: tuple[str, ...] = ()
    """What their main thread executed, the innermost line first."""

    @property
    def who(self) -> str:
        name = f"rank {self.ranks}" if self.ranks.isdigit() else f"ranks {self.ranks}"
        return f"{name}: {self.trouble}" if self.trouble else name


@dataclass(frozen=True, slots=True, kw_only=True)
class Culprit:
    """The rank for which the others of its replica group wait."""

    text: str
    """Which one, what it did not do, and where it is, for people."""
    rank: int
    node: str
    gpu: int
    line: str
    """``my_loss.py:40``; empty if it could not say."""
    is_slow: bool
    """Whether it comes late again and again. Otherwise it hangs."""
    stacks: tuple[StackSummary, ...] = ()
    """What all ranks did, this one first."""

    @classmethod
    def from_event(cls, event: Event) -> Self:
        return cls(
            text=event.get("text", ""),
            rank=event.get("rank", -1),
            node=event.get("node", ""),
            gpu=event.get("gpu", -1),
            line=event.get("line", ""),
            is_slow=event.get("fault") == "SLOW",
            stacks=parse_stacks(event.get("stacks", ())),
        )


def parse_stacks(entries: Iterable[dict[str, Any]]) -> tuple[StackSummary, ...]:
    """Stacks from an event, or from the answer of a launcher."""
    return tuple(StackSummary(**{**one, "lines": tuple(one["lines"])}) for one in entries)
