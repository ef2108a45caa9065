"""Find out whether the processes of a command handled a signal that announces a planned stop.

`launcher/extras/hooks/site/tft_signal_hook.py` writes the records, on any node.
"""

from __future__ import annotations

import contextlib
import json
import signal
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True, kw_only=True)
class StopSignal:
    """A SIGUSR1, SIGUSR2 or SIGTERM for which a process of the command ran its own handler."""

    number: signal.Signals
    t: float
    """Unix time at which the handler was called."""
    task: int = 0
    """Index of the process's task under srun or mpirun."""
    tasks: int = 1
    """Number of tasks that were started together with that task."""


def latest_stop_signal(folder: Path) -> StopSignal | None:
    """Return the latest stop signal recorded in an attempt's ranks directory.

    SIGTERM counts only if all tasks handled it, because srun and mpirun send it to the remaining tasks after a task
    fails.
    """
    handled = []
    for path in folder.glob("*.signal"):
        with contextlib.suppress(OSError, ValueError):
            fields = json.loads(path.read_text())
            handled.append(StopSignal(**{**fields, "number": signal.Signals(fields["number"])}))
    terminated = {record.task for record in handled if record.number is signal.SIGTERM}
    external = [record for record in handled if record.number is not signal.SIGTERM or len(terminated) >= record.tasks]
    return max(external, key=lambda record: record.t, default=None)
