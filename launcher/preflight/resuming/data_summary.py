"""Summarize how much of its data a run reads, for its manifest and for the user."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from launcher.config.config_type import JobConfig
from launcher.data.batch_schedule import BatchSchedule
from launcher.data.identity import Dataset
from launcher.data.phases import Phase


def summarize_data(
    config: JobConfig, phase: Phase, datasets: Mapping[str, Dataset], initial_step: int, micro_batches: int
) -> tuple[dict[str, Any], list[str]]:
    """Return the data fields of a `Plan`, and lines on the run's tokens and epochs.

    ``micro_batches`` is the size of a full step.
    """
    training, start = config.training, phase.start
    read_before = phase.tokens_read(start.step)
    recorded = [
        {
            "name": part.name,
            "share": float(part.share),
            "tokens": datasets[part.path].tokens,
            "fingerprint": datasets[part.path].fingerprint,
            "read": read_before[part.path],
        }
        for part in phase.entries
    ]
    finished = [{"first": 0, "last": start.step, "tokens": start.trained_tokens}] if start.step else []
    current = {
        "dataset": training.dataset,
        "dataset_path": training.dataset_path,
        "seq_len": phase.seq_len,
        "samples": phase.samples,
        "first": start.step,
        "last": None,
        "skipped": 0,
        "tokens": 0,
        **({"shortfall": start.shortfall} if start.shortfall else {}),
    }

    first_step = max(initial_step, start.step)
    steps = training.steps - first_step
    missing_samples = _planned_shortfall(config, first_step, micro_batches) * phase.samples // micro_batches
    tokens = (steps * phase.samples - missing_samples) * phase.seq_len
    read_at_end = phase.with_shortfall(start.shortfall + missing_samples).tokens_read(training.steps)
    epochs = (
        format_epochs(training.dataset_path or part.name, read_at_end[part.path] / datasets[part.path].tokens)
        for part in phase.entries
    )
    lines = [f"{steps:,} steps read {tokens:,} tokens. By the end, the model will have read {', '.join(epochs)}"]
    if start.step:
        lines.insert(0, f"phase {start.finished_phases + 1} of training starts after step {start.step:,}")
    return {"datasets": recorded, "phases": [*finished, current]}, lines


def _planned_shortfall(config: JobConfig, first_step: int, micro_batches: int) -> int:
    """Count the micro-batches that a replay's steps from ``first_step`` on lack."""
    try:
        schedule = BatchSchedule.parse(config.training.batch_schedule, micro_batches)
    except ValueError:  # `schedule_rules.check_schedule` reports this.
        return 0
    return schedule.shortfall(config.training.steps) - schedule.shortfall(first_step)


def format_epochs(name: str, epochs: float) -> str:
    if epochs < 1:
        return f"{'less than 0.1%' if epochs < 0.001 else f'{epochs:.1%}'} of {name}"
    digits = 0 if epochs >= 10 else 2
    return f"{name} {epochs:,.{digits}f} times"
