"""Write the logs of a long run with 8 ranks per group and steps of 1.4 s. The lines copy those of a real run."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from launcher.run.directory import RunDir

RANKS = 8
STEP_SECONDS = 1.4
DAY_STEPS = round(86400 / STEP_SECONDS)
LOG_FREQ = 10
#: The number of steps in the first ten minutes of a quorum.
NEW_QUORUM_STEPS = round(600 / STEP_SECONDS)
#: Stands for the group's number, because all groups write the same lines.
GROUP = "@@"
COMMIT_LINE = (
    "torchft.manager - INFO - [replica_@@:f1563506-08d0-47cd-a7d0-a4b156104f35/0 - step {step}] should_commit=True "
    "enough_replicas=True, errored=None"
)
METRICS_LINE = (
    "root - INFO - \x1b[31mstep: {step}  \x1b[32mloss:  {loss:.5f}  \x1b[38;2;180;60;0mgrad_norm:  0.4870  "
    "\x1b[38;2;54;234;195mmemory: 55.00GiB(70.00%)  \x1b[34mtps: 5,850  \x1b[36mtflops: 346.01  "
    "\x1b[35mmfu: 35.10%\x1b[39m"
)
TIMING = {"read": 0.0012, "compute": 1.3612, "exchange": 0.0213, "wait": 0.0121, "save": 0.0, "other": 0.0042}


class Intervals(NamedTuple):
    """The steps between two lines of each kind, for 64 groups."""

    commit_line: int
    other_ranks_metrics: int
    weights: int
    gpu: int | None


TODAY = Intervals(commit_line=10, other_ranks_metrics=1000, weights=32, gpu=None)
RELEASE_1_15 = Intervals(commit_line=1, other_ranks_metrics=10, weights=4, gpu=11)


class SyntheticRun:
    """Collects one group's lines, which `flush` appends to the logs of every group."""

    def __init__(self, run: RunDir, groups: int, steps: int, intervals: Intervals = TODAY) -> None:
        """Prepare a run that reaches step ``steps`` now."""
        self._run = run
        self._groups = groups
        self._intervals = intervals
        self._started_at = time.time() - steps * STEP_SECONDS
        self._attempt = 0
        self._quorum_step = 0
        self._lines: dict[Path, list[str]] = defaultdict(list)

    def restart(self, step: int) -> None:
        """Start all groups, as after a time limit."""
        t = self._started_at + step * STEP_SECONDS
        if self._attempt:
            self._record(t + 0.1, "leaving", why="time limit")
            self._record(t + 0.2, "exit", code=143, reason="time limit", cause="TIME_LIMIT")
        self._attempt += 1
        self._quorum_step = step
        self._record(t + 0.3, "launch", nodes=[f"worker-{GROUP}"], task=f"{self._run.array_job_id}_{GROUP}")
        for rank in range(RANKS):
            self._record(t + 0.4, "start", rank=rank, pid=100 + rank)
        self._record(t + 0.5, "ready", rank=0)
        members = [[group, f"replica_{group}:{self._attempt}", step] for group in range(self._groups)]
        membership = {"t": t + 0.6, "kind": "membership", "quorum_id": self._attempt, "members": members}
        with (self._run.path / "lighthouse.1.jsonl").open("a") as file:
            print(json.dumps(membership), file=file)
        self._record(t + 0.7, "quorum", rank=0, quorum_id=self._attempt, step=step)

    def train(self, steps: Iterable[int]) -> None:
        """Write all lines of the steps, which are counted from 1."""
        for step in steps:
            t = self._started_at + step * STEP_SECONDS
            self.commit(step)
            if step % self._intervals.commit_line == 0:
                self._log(t, COMMIT_LINE.format(step=step - 1), rank=0)
            if step % LOG_FREQ == 0:
                self.record_metrics(step)
                ranks = RANKS if step % self._intervals.other_ranks_metrics == 0 else 1
                for rank in range(ranks):
                    self._log(t, METRICS_LINE.format(step=step, loss=_loss(step)), rank)
            is_new_quorum = step - self._quorum_step < NEW_QUORUM_STEPS
            if step % (RELEASE_1_15.weights if is_new_quorum else self._intervals.weights) == 0:
                self._record_weights(t, step)
            if self._intervals.gpu and step % self._intervals.gpu == 0:
                for gpu in range(RANKS):
                    self._record(t, "gpu", gpu=gpu, slowed=[])

    def commit(self, step: int) -> None:
        t = self._started_at + step * STEP_SECONDS
        self._record(t, "commit", rank=0, quorum_id=self._attempt, step=step - 1, committed=True)

    def record_metrics(self, step: int) -> None:
        values = {"loss": _loss(step), "grad_norm": 0.45601068647495724, "lr": 0.00028571428571428}
        speed = {"tokens_per_second": 5850.3, "busy_seconds": 1.323279, "mfu": 35.1, "n_tokens_seen": step << 22}
        t = self._started_at + step * STEP_SECONDS
        self._record(t, "metrics", rank=0, step=step, participants=self._groups, **values, **speed)

    def _record_weights(self, t: float, step: int) -> None:
        report = {"seconds": TIMING, "delayed": 0.0011, "sends": 12345678901.0} if step % 8 == 0 else {}
        for rank in range(RANKS):
            digest = f"{hash((step, rank)) % 2**64:016x}"
            self._record(t, "weights", rank=rank, step=step, quorum_id=self._attempt, hash=digest, **report)

    def _record(self, t: float, kind: str, **fields: object) -> None:
        source = {"replica": GROUP, "attempt": self._attempt, "host": f"worker-{GROUP}"}
        line = json.dumps({"t": round(t, 3), "kind": kind, **source, **fields}, separators=(",", ":"))
        self._lines[self._run.events(0)].append(line.replace(f'"{GROUP}"', GROUP))

    def _log(self, t: float, text: str, rank: int) -> None:
        line = f"[titan] {time.strftime('%F %T', time.localtime(t))},578 - {text}"
        self._lines[self._run.rank_log_dir(0, self._attempt) / f"{rank}.log"].append(line)
        if rank == 0:
            self._lines[self._run.log(0, "out")].append(line)

    def count_bytes(self) -> int:
        """Return the size of one group's collected lines, including those of its ranks' logs."""
        return sum(len(line) + 1 for lines in self._lines.values() for line in lines)

    def flush(self, groups: int | None = None) -> None:
        """Append the collected lines to the logs of the first ``groups``. The ranks' logs are never replayed."""
        events = "".join(f"{line}\n" for line in self._lines[self._run.events(0)])
        output = "".join(f"{line}\n" for line in self._lines[self._run.log(0, "out")])
        for group in range(groups or self._groups):
            for path, text in (self._run.events(group), events), (self._run.log(group, "out"), output):
                with path.open("a") as file:
                    file.write(text.replace(GROUP, str(group)))
        self._lines.clear()


def _loss(step: int) -> float:
    return 2 + 8 / (1 + step / 300) + step * 7919 % 101 / 3000
