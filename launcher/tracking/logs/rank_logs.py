"""Locate and read the text logs of a run's replica groups and ranks."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from launcher.common.errors import UsageError
from launcher.run.directory import RunDir
from launcher.tracking.state.incidents import Evidence
from launcher.tracking.state.run_state import RunState

#: A log's tail is searched in blocks of this size, and in at most this many blocks.
BLOCK_BYTES = 1 << 16
MAX_TAIL_BLOCKS = 256


class FailureLog(NamedTuple):
    """The replica group of a failure, and the log of the rank that caused it if that is known."""

    replica: int
    path: Path | None


def locate_rank_log(run: RunDir, recorded_path: str) -> Path | None:
    """Find a recorded rank log, even if the run directory was moved."""
    recorded = Path(recorded_path)
    replica, _, attempt = recorded.parent.name.partition(".")
    if not (replica.isdecimal() and attempt.isdecimal()):
        return None
    path = run.rank_log_dir(int(replica), int(attempt)) / recorded.name
    return path if os.path.isfile(path) else None


def find_latest_failure(run: RunDir, state: RunState) -> FailureLog | None:
    """Find the latest unplanned failure, including one during startup."""
    failures: list[tuple[float, int, list[Evidence]]] = []
    for incident in state.incidents:
        if incident.replica is not None and not incident.is_planned:
            failures.append((incident.first_symptom_at, incident.replica, incident.evidence))
    for group in state.groups.values():  # A group that fails before it trains has no incident until its next launch.
        exits = [item for item in group.latest_attempt.evidence if item.log_path]
        if exits:
            failures.append((exits[-1].t, group.replica, exits))
    if not failures:
        return None
    _, replica, evidence = max(failures, key=lambda failure: failure[0])
    with_log = sorted((item for item in evidence if item.log_path), key=lambda item: item.t)
    path = locate_rank_log(run, with_log[-1].log_path) if with_log else None
    return FailureLog(replica, path)


def find_rank_log(run: RunDir, state: RunState, replica: int, rank: int, attempt: int | None) -> Path:
    """Return a rank's log, by default from the latest attempt that has one."""
    attempts = [attempt] if attempt else range(state.groups[replica].attempt, 0, -1)
    for number in attempts:
        path = run.rank_log_dir(replica, number) / f"{rank}.log"
        if os.path.isfile(path):
            return path
    which = f"attempt {attempt} of replica {replica}" if attempt else f"replica {replica}"
    raise UsageError(f"{which} has no log for rank {rank}; omit --rank and --attempt to see the group's log")


def read_tail(path: Path, lines: int) -> tuple[list[str], int]:
    """Return a file's last lines and its size, reading at most 16 MiB."""
    with path.open("rb") as file:
        size = start = file.seek(0, os.SEEK_END)
        blocks: list[bytes] = []
        newlines = 0
        while start and newlines <= lines and len(blocks) < MAX_TAIL_BLOCKS:
            end = start
            start = max(0, end - BLOCK_BYTES)
            file.seek(start)
            blocks.append(file.read(end - start))
            newlines += blocks[-1].count(b"\n")
    text = b"".join(reversed(blocks)).decode(errors="replace")
    tail = text.splitlines()[-lines:] if lines else []
    return tail, size
