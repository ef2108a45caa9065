"""Read the progress of ``benchmarks/plain_train.py`` from its files, and inject failures into it."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path

SCRIPT = Path(__file__).with_name("plain_train.py")


@dataclass(frozen=True, slots=True)
class Progress:
    """Of a training that writes into a folder."""

    folder: Path

    def steps(self) -> list[tuple[float, int]]:
        """When each step was done, and which. Some come again after a restart."""
        path = self.folder / "steps"
        whole_lines = path.read_text().rpartition("\n")[0] if path.exists() else ""
        return [(float(t), int(step)) for t, step in map(str.split, whole_lines.splitlines())]

    @property
    def newest(self) -> int:
        """The highest step that was done."""
        return max((step for _, step in self.steps()), default=0)

    def signal(self, rank: int, number: signal.Signals) -> None:
        os.kill(int((self.folder / f"{rank}.pid").read_text()), number)

    @property
    def bug(self) -> Path:
        """While this file is there, the next step of the last rank sleeps for ever. The script removes it then."""
        return self.folder / "sleep"

    def fail_always(self) -> None:
        """From here on, each start fails at the same step."""
        (self.folder / "error").write_text(f"{self.newest}")
