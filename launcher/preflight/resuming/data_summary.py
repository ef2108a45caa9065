"""Summarize how much of its data a run reads, for its manifest and for the user."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from launcher.data.identity import Dataset
from launcher.data.phases import Phase
from launcher.preflight.config_type import JobConfig


def summarize_data(
    config: JobConfig, phase: Phase, datasets: Mapping[str, Dataset], initial_step: int
) -> tuple[dict[str, Any], list[str]]:
    """Return the ``datasets`` and ``phases`` fields of a `Plan`, and lines on the tokens and epochs of the run."""
    training, start = config.training, phase.start
    read_before, read_at_end = phase.tokens_read(start.step), phase.tokens_read(training.steps)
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

    steps = training.steps - max(initial_step, start.step)
    tokens = steps * phase.samples * phase.seq_len
    epochs = (format_epochs(part.name, read_at_end[part.path] / datasets[part.path].tokens) for part in phase.entries)
    lines = [f"{steps:,} steps read {tokens:,} tokens. By the end, the model will have read {', '.join(epochs)}"]
    if start.step:
        lines.insert(0, f"phase {start.finished_phases + 1} of training starts after step {start.step:,}")
    return {"datasets": recorded, "phases": [*finished, current]}, lines


def format_epochs(name: str, epochs: float) -> str:
    """Format the passes over a dataset, as a percentage if there is less than one."""
    if epochs < 1:
        return f"{'less than 0.1%' if epochs < 0.001 else f'{epochs:.1%}'} of {name}"
    digits = 0 if epochs >= 10 else 2
    return f"{name} {epochs:,.{digits}f} times"
