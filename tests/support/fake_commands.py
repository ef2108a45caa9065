"""A replacement for running commands that returns prepared output."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from subprocess import CompletedProcess


class FakeRun:
    """Returns the prepared response to each known command, and fails the test on any other command."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, ...]] = []
        self._responses: list[tuple[tuple[str, ...], Callable[[], CompletedProcess[str]]]] = []

    def on(self, *prefix: str, out: str = "", err: str = "", code: int = 0) -> None:
        """Prepare the response to commands that start with ``prefix``. The latest matching response is used."""
        self._responses.insert(0, (prefix, lambda: CompletedProcess(prefix, code, out, err)))

    def __call__(self, argv: Sequence[str]) -> CompletedProcess[str]:
        call = tuple(argv)
        self.calls.append(call)
        for prefix, respond in self._responses:
            if call[: len(prefix)] == prefix:
                return respond()
        raise AssertionError(f"unexpected command: {call}")
