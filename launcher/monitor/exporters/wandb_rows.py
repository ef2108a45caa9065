"""Build the rows of the monitor's W&B run. This module does no I/O.

A *status row* describes the run at one time. A *curve row* has what the replica groups logged for one training step.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from launcher.common.events.event_types import MetricsEvent, ValidationEvent
from launcher.monitor.diagnosis.findings import Finding
from launcher.monitor.display.run_metrics import dataset_metric_names, exported_metrics
from launcher.run.wandb_run import LOGGED_AT
from launcher.tracking.state.run_state import RunState

STEP_AXIS = "tft/step"
#: torchtitan's name, so that the monitor and the replica groups share this axis.
TOKEN_AXIS = "n_tokens_seen"  # noqa: S105
CUSTOM_PREFIX = "tft/custom/"


def status_row(state: RunState, findings: Sequence[Finding]) -> dict[str, float]:
    """Return the current metrics without those of the curve rows, which belong to an earlier step."""
    metrics = exported_metrics(state, findings)
    if "loss" in metrics:
        del metrics["loss"], metrics["step"]
    else:
        metrics["step"] = state.to_training_step(state.step)
    return {f"tft/{name}": value for name, value in metrics.items() if not name.startswith("validation_loss")}


def curve_row(state: RunState, event: MetricsEvent | ValidationEvent) -> dict[str, float]:
    values = _training_values(event) if isinstance(event, MetricsEvent) else _validation_values(state, event)
    return {STEP_AXIS: int(event.step), LOGGED_AT: event.t, **values}


def _training_values(event: MetricsEvent) -> dict[str, float]:
    """Return the event's numbers. A user's script can report values of any type."""
    values: dict[str, object] = {
        "tft/loss": event.loss,
        "tft/grad_norm": event.grad_norm,
        "tft/lr": event.lr,
        TOKEN_AXIS: event.n_tokens_seen,
    }
    if isinstance(event.custom, dict):
        values |= {f"{CUSTOM_PREFIX}{name}": value for name, value in event.custom.items()}

    numbers = {}
    for name, value in values.items():
        with contextlib.suppress(ValueError):
            numbers[name] = float(str(value))  # An event stores NaN as a string.
    return numbers


def _validation_values(state: RunState, event: ValidationEvent) -> dict[str, float]:
    """Return the loss under its set's name if there are several. The first set is the main one."""
    datasets = list(state.progress.validation)
    values = {}
    if event.dataset == datasets[0]:
        values["tft/validation_loss"] = event.loss
    if len(datasets) > 1:
        values[f"tft/validation_loss_{dataset_metric_names(datasets)[event.dataset]}"] = event.loss
    return values
