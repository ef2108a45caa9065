"""Read the steps that the ranks of `benchmarks/workloads/scale_model.py` log, and calculate the time that they lost."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple


class Process(NamedTuple):
    """A rank's process, with its PID on that host."""

    host: str
    pid: int


@dataclass
class Step:
    """A step's first update of the weights. Repeating the step after a rollback adds no samples."""

    number: int
    t: float
    samples: set[str] = field(default_factory=set)
    processes: dict[int, Process] = field(default_factory=dict)
    """The ranks that updated their weights, numbered across all groups."""


def read_steps(folder: Path, *, counts_first_steps: bool = True) -> list[Step]:
    """Return the steps in order.

    Args:
        counts_first_steps: False if the gradients of each process's first step are discarded, as torchft does while a
            group heals.
    """
    lines = []
    for log in folder.iterdir():
        host, _, pid = log.name.rpartition("-")
        complete_lines = log.read_text().rpartition("\n")[0].splitlines()
        for index, (t, number, rank, samples) in enumerate(map(json.loads, complete_lines)):
            lines.append((t, number, rank, samples if index or counts_first_steps else [], Process(host, int(pid))))

    steps: dict[int, Step] = {}
    for t, number, rank, samples, process in sorted(lines):
        step = steps.setdefault(number, Step(number, t))
        if rank not in step.processes:
            step.samples.update(samples)
            step.processes[rank] = process
    return list(steps.values())


def lost_seconds(steps: Sequence[Step], samples_per_second: float) -> float:
    """Return how much longer the steps after the first one took than their samples need at the given rate."""
    return steps[-1].t - steps[0].t - sum(len(step.samples) for step in steps[1:]) / samples_per_second


def missing_group_seconds(steps: Sequence[Step], full_samples: int, step_seconds: float) -> float:
    """Return the part of `lost_seconds` that results from steps with fewer than ``full_samples`` samples."""
    return step_seconds * sum(1 - len(step.samples) / full_samples for step in steps[1:])
