"""Replay the logs of stock jobs (`tests/record_stock.py`) to a live monitor, with a simulated clock."""

from __future__ import annotations

import itertools
import os
import re
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import pytest

from launcher.common.timestamps import time_in
from launcher.monitor.diagnosis.live_findings import LiveFindings
from launcher.monitor.diagnosis.verdict import judge
from launcher.monitor.display.run_metrics import run_to_json
from launcher.tracking.logs import standalone_logs
from launcher.tracking.watcher import Watcher
from tests.support.recorded_logs import timestamped_lines, unpack_recording

LIGHTHOUSE = "lighthouse.log"
#: The time of the first line of every replayed job, unless it is moved.
START = 1795185106.0
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d([T _])\d\d:\d\d:\d\d([.,]\d{3})?")
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Line(NamedTuple):
    t: float
    """When the line reaches its file."""
    file: str
    text: str


def load_job(name: str, *, job_id: int = 53, start: float = START, slowdown: float = 1.0) -> list[Line]:
    """Return a recording's lines in time order, as if the job had begun at ``start``. Each job ID has other UUIDs."""
    folder = unpack_recording(f"stock/{name}")
    origin = int(time_in((folder / LIGHTHOUSE).read_text()))  # torchrun logs whole seconds.

    def move(t: float) -> float:
        return start + (max(t, origin) - origin) * slowdown

    lines = []
    for path in sorted(folder.iterdir()):
        file = LIGHTHOUSE if path.name == LIGHTHOUSE else f"logs/slurm-{job_id}_{path.stem[-1]}.out"
        for t, text in timestamped_lines(path):
            text = _UUID.sub(lambda match: str(uuid.uuid5(uuid.UUID(match[0]), str(job_id))), text)
            lines.append(Line(move(t), file, _rewrite_times(text, move)))
    return sorted(lines, key=lambda line: line.t)


def _rewrite_times(text: str, convert) -> str:
    def rewrite(match: re.Match[str]) -> str:
        stamp = datetime.fromtimestamp(convert(time_in(match[0])))
        return stamp.isoformat(match[1], "milliseconds" if match[2] else "seconds")

    return _TIMESTAMP.sub(rewrite, text)


def in_zone(lines: Iterable[Line], *, groups: float = 0, lighthouse: float = 0) -> list[Line]:
    """Shift the timestamps of the groups and of the lighthouse by these hours."""

    def shift(line: Line) -> Line:
        seconds = 3600 * (lighthouse if line.file == LIGHTHOUSE else groups)
        return line._replace(text=_rewrite_times(line.text, lambda t: t + seconds))

    return list(map(shift, lines))


def in_one_stream(lines: Iterable[Line], label: str = "replica_{}/0 ") -> list[Line]:
    """Write all groups to one file, by default with the labels of torchx."""
    return [
        line if line.file == LIGHTHOUSE else Line(line.t, "logs/all.log", label.format(line.file[-5]) + line.text)
        for line in lines
    ]


def with_separate_stderr(lines: Iterable[Line]) -> list[Line]:
    """Move everything but torchtitan's own log to ``.err`` files."""
    return [line if "[titan]" in line.text else line._replace(file=line.file.replace(".out", ".err")) for line in lines]


def time_of(lines: Iterable[Line], text: str) -> float:
    return next(line.t for line in lines if text in line.text)


class Replay:
    """A monitor that follows ``lighthouse.log`` and ``logs/`` while the lines arrive."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, lines: Iterable[Line], start: float) -> None:
        self.now = start
        self.folder = folder
        self.notices: list[str] = []
        self.findings: dict[str, str] = {}
        """The message of every finding so far, by kind."""
        self.history: list[tuple[float, str]] = []
        """The time and verdict of each poll."""
        self._pending = deque(sorted(lines, key=lambda line: line.t))
        simulate_clock(monkeypatch, lambda: self.now)
        (folder / "logs").mkdir()
        self.watcher = Watcher.for_log_files(folder / LIGHTHOUSE, [folder / "logs"])
        self._live_findings = LiveFindings(self.watcher)

    def run_until(self, end: float, interval: float = 1.0) -> Replay:
        """Poll until ``end``, or until the monitor would exit."""
        while self.now < end and not self.watcher.state.reached_last_step:
            self._write_due_lines()
            self.notices += [notice.text for notice in self.watcher.poll()]
            findings = self._live_findings.update()
            self.findings |= {finding.kind: finding.message for finding in findings}
            self.history.append((self.now, judge(self.watcher.snapshot(), findings).health.label))
            self.now += interval
        return self

    def _write_due_lines(self) -> None:
        due: dict[str, list[Line]] = {}
        while self._pending and self._pending[0].t <= self.now:
            line = self._pending.popleft()
            due.setdefault(line.file, []).append(line)
        for file, lines in due.items():
            with (self.folder / file).open("a") as log:
                log.writelines(line.text for line in lines)
            os.utime(self.folder / file, (lines[-1].t, lines[-1].t))

    @property
    def verdicts(self) -> list[str]:
        """The sequence of different verdicts."""
        return [verdict for verdict, _ in itertools.groupby(verdict for _, verdict in self.history)]

    def verdicts_between(self, start: float, end: float) -> set[str]:
        return {verdict for t, verdict in self.history if start <= t <= end}

    @property
    def status(self) -> dict:
        return run_to_json(self.watcher.snapshot(), self._live_findings.update())

    @property
    def losses(self) -> dict[tuple[str, int], float]:
        """The points of the loss curves that W&B receives, by kind and step."""
        events = self.watcher.state.progress.logged_steps.events_since(0)
        return {(event.kind, event.step): event.loss for event in events}


def simulate_clock(monkeypatch: pytest.MonkeyPatch, clock: Callable[[], float]) -> None:
    """Replace the wall clock, and make each poll search for new logs."""
    monkeypatch.setattr(time, "time", clock)
    monkeypatch.setattr(standalone_logs, "SEARCH_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(standalone_logs, "call_with_timeout", _call_now)


def _call_now(function, seconds: float) -> Future:
    future: Future = Future()
    future.set_result(function())
    return future
