"""Let a user's module add metrics to TensorBoard and W&B. docs/guides/extending.md describes this interface."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import nn

from launcher.common.absorbed_errors import absorb


@dataclass(frozen=True, slots=True, kw_only=True)
class CommittedStep:
    """A step whose update has been applied."""

    step: int
    """Number of completed steps."""
    loss: float
    model_parts: Sequence[nn.Module]
    """This rank's shard of the model, or of its pipeline stages. A callback must not modify them."""


StepCallback = Callable[[CommittedStep], Mapping[str, float]]

_callbacks: list[StepCallback] = []


def after_step(callback: StepCallback) -> StepCallback:
    """Register a function that returns extra metrics. Every rank calls it after each committed step that is logged."""
    _callbacks.append(callback)
    return callback


def collect_metrics(step: CommittedStep) -> dict[str, float]:
    """Return the metrics of all callbacks. An exception is only logged, because it would crash all groups at once."""
    metrics: dict[str, float] = {}
    for callback in _callbacks:
        with absorb(f"compute the metrics of {callback}", Exception), torch.no_grad():
            metrics |= {name: float(value) for name, value in callback(step).items()}
    return metrics
