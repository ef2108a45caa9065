"""Record that a process ran its handler for a signal that announces a planned stop.

Slurm sends ``--signal=USR1@90`` and the SIGTERM of a preemption to job steps only, so the launcher never receives them.
`launcher/extras/own_command/processes/stop_signals.py` reads the records.

`sitecustomize.py` imports this module in every Python process, because a script may install its handlers before it
imports torch. It therefore does not import the launcher package, and defers importing `json` until it is needed.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import os
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

#: Variables that hold the index of this task and the number of tasks, under mpirun and under srun.
TASK_VARIABLES = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
)


class RecordingHandler:
    """Wraps a signal handler of the script, and records the signal in a file before calling it."""

    def __init__(self, handler: Callable[..., Any]) -> None:
        import json

        self.handler = handler
        self._encode = json.dumps
        self._folder = json.loads(os.environ["TFT_HOOKS"])["TFT_RANKS"]

    def __call__(self, number: int, frame: Any) -> Any:
        # A child process also receives SIGTERM from its own parent, such as torchrun after another rank failed.
        if number != _signal.SIGTERM or os.environ.get("TFT_PROGRAM") == str(os.getpid()):
            try:  # noqa: SIM105
                self._record(number)
            except (OSError, ValueError):  # The script's handler must run even if the disk is full.
                pass
        return self.handler(number, frame)

    def _record(self, number: int) -> None:
        env = os.environ
        task, tasks = next(((env[a], env[b]) for a, b in TASK_VARIABLES if a in env and b in env), ("0", "1"))
        record = {"number": number, "t": time.time(), "task": int(task), "tasks": int(tasks)}
        path = f"{self._folder}/{os.uname().nodename}.{os.getpid()}.{number}"
        with open(f"{path}.part", "w") as file:
            file.write(self._encode(record))
        os.replace(f"{path}.part", f"{path}.signal")


def install() -> None:
    """Patch the `signal` module so that new handlers of stop signals record their calls.

    `signal.getsignal` still returns the script's own handler.
    """
    set_handler, get_handler = _signal.signal, _signal.getsignal

    def unwrap(handler: Any) -> Any:
        return handler.handler if isinstance(handler, RecordingHandler) else handler

    def signal(number: int, handler: Any, /) -> Any:
        if number in (_signal.SIGUSR1, _signal.SIGUSR2, _signal.SIGTERM) and callable(handler):
            try:  # noqa: SIM105
                handler = RecordingHandler(handler)
            except (ImportError, AttributeError, LookupError, ValueError):  # The script may have cleared os.environ.
                pass
        return unwrap(set_handler(number, handler))

    def getsignal(number: int, /) -> Any:
        return unwrap(get_handler(number))

    signal.__doc__ = set_handler.__doc__
    getsignal.__doc__ = get_handler.__doc__
    _signal.signal = signal
    _signal.getsignal = getsignal
