"""Values that are allowed, and do something else than most people mean."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from launcher.checkpoints.hf_model import has_safetensors


def find_suspicious_values(config: Any) -> Iterator[str]:
    """What such a value will do, one line for each."""
    folder, first = config.model.hf_assets_path, config.checkpoint
    if not (first.initial_load_path or first.initial_load_in_hf) and has_safetensors(folder):
        yield f"{folder} has weights, and this run begins with random ones. To begin with them: --from {folder}"
    if ":" in config.model.name:  # a recipe has its own schedule
        return
    yield from _check_learning_rate(config)
    if config.training.max_norm <= 0:
        yield (
            f"training.max_norm = {config.training.max_norm:g} makes each gradient 0, and nothing is learnt. For no "
            "limit, write 1e9"
        )
    if config.validation.enable and config.validation.freq > config.training.steps:
        yield f"the run ends before its first validation: validation.freq is {config.validation.freq} steps"


def _check_learning_rate(config: Any) -> Iterator[str]:
    schedule = config.lr_scheduler
    rate, factor = config.optimizer.lr, schedule.min_lr_factor
    if 0 < factor <= rate:
        yield (
            f"the learning rate falls to {factor * rate:.2g}: lr_scheduler.min_lr_factor is a part of optimizer.lr. If "
            f"it should end at {factor:g}, write {factor / rate:.2g}"
        )
    steps = int(schedule.total_steps or config.training.steps)
    rises = int(schedule.warmup_steps)
    if 2 * rises > steps > 1:
        falls = f"for most of the run, and falls in {steps - rises} steps only"
        yield (
            f"the learning rate rises {falls if rises < steps else 'until the last step, and never falls'}: "
            f"lr_scheduler.warmup_steps is {rises}, and the run has {steps} steps. Usual is a tenth of them or less"
        )
