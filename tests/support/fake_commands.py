"""A replacement for running commands that returns prepared output."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from subprocess import CompletedProcess


class FakeRun:
    """Answers the commands it was told of, and refuses every other."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, ...]] = []
        self._answers: list[tuple[tuple[str, ...], Callable[[], CompletedProcess[str]]]] = []

    def on(self, *prefix: str, out: str = "", err: str = "", code: int = 0) -> None:
        """Answer commands that start with ``prefix``; a later answer wins."""
        self._answers.insert(0, (prefix, lambda: CompletedProcess(prefix, code, out, err)))

    def __call__(self, argv: Sequence[str]) -> CompletedProcess[str]:
        call = tuple(argv)
        self.calls.append(call)
        for prefix, answer in self._answers:
            if call[: len(prefix)] == prefix:
                return answer()
        raise AssertionError(f"unexpected command: {call}")
