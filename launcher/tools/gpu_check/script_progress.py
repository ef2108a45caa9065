"""Read the progress of `workloads/plain_train.py` from its files, and inject failures into it."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path

from launcher.tools.gpu_check import workloads

#: The directory of the plain torchrun scripts.
SCRIPTS_DIR = Path(workloads.__file__).parent


@dataclass(frozen=True, slots=True)
class ScriptProgress:
    """The progress of a script that writes to ``folder``."""

    folder: Path

    def steps(self) -> list[tuple[float, int]]:
        """Return the time and number of each completed step. Some steps are repeated after a restart."""
        path = self.folder / "steps"
        complete_lines = path.read_text().rpartition("\n")[0] if path.exists() else ""
        return [(float(t), int(step)) for t, step in map(str.split, complete_lines.splitlines())]

    @property
    def latest_step(self) -> int:
        return max((step for _, step in self.steps()), default=0)

    def signal(self, rank: int, number: signal.Signals) -> None:
        os.kill(int((self.folder / f"{rank}.pid").read_text()), number)

    @property
    def sleep_file(self) -> Path:
        """Creating this file makes the last rank delete it and hang in its next step."""
        return self.folder / "sleep"
