"""Read the logs of `benchmarks/workloads/counted_llamas.py`."""

from __future__ import annotations

from pathlib import Path


def first_training_times(folder: Path) -> list[float]:
    """Return when each distinct sample was first trained on, in order. Work repeated after a rollback counts once."""
    first: dict[str, float] = {}
    for log in folder.iterdir():
        complete_lines = log.read_text().rpartition("\n")[0].splitlines()
        for t, sample in map(str.split, complete_lines):
            first[sample] = min(float(t), first.get(sample, float(t)))
    return sorted(first.values())
