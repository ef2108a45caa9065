"""Find the processes of a run."""

from __future__ import annotations

import os

import psutil

from launcher.common.events import read_events
from launcher.run import RunDir


def rank_of(run: RunDir, replica: int, node: int = 0) -> psutil.Process:
    """The process of a rank in the newest start of a replica group.

    Args:
        node: number of its node in that group.
    """
    events = read_events(run.events(replica, node).read_bytes())
    return psutil.Process([event.get("pid") for event in events if event.kind == "start"][-1])


def copy_of(rank: psutil.Process) -> list[psutil.Process]:
    """Every process of the replica group's copy to which a rank belongs."""
    process = rank
    while (parent := process.parent()) is not None and parent.name() != "slurmstepd":
        process = parent
    return [process, *process.children(recursive=True)]


def processes_mentioning(text: str) -> list[str]:
    """Command lines of live processes that carry ``text`` in arguments or environment."""
    found = []
    for process in psutil.process_iter():
        try:
            words = [*process.cmdline(), *process.environ().values()]
            if process.pid != os.getpid() and any(text in word for word in words):
                found.append(f"{process.pid} {' '.join(process.cmdline())[:100]}")
        except (psutil.Error, OSError):
            continue
    return found
