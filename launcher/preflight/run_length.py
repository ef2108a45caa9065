"""Turn a token budget, ``training.tokens``, into ``training.steps`` once the batch size is known.

The run's manifest stores both as flags, so the trainer reads only the steps, and a resume converts the budget again.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

from launcher.checkpoints import on_disk
from launcher.common.errors import UsageError
from launcher.config.config_type import JobConfig
from launcher.config.flag_lists import (
    LENGTH_FIELDS,
    STEPS_FIELD,
    TOKENS_FIELD,
    flag_value,
    flags_by_field,
    flatten_fields,
)
from launcher.data.batch_schedule import ELASTIC, FIXED, BatchSchedule
from launcher.data.batches import step_batch_sizes
from launcher.preflight.batch_size import is_resume
from launcher.preflight.saved_run import find_resumed_or_replayed_run
from launcher.run.training_plan import SEMI_SYNC

#: The key in a manifest's ``recorded`` for the result of `counts_schedule`.
COUNTED_SCHEDULE_KEY = "budget_counts_schedule"
MULTIPLIERS = {"": 1, "K": 10**3, "M": 10**6, "B": 10**9, "T": 10**12}
BUDGET_PATTERN = re.compile(r"(?P<number>\d[\d_]*(\.\d+)?(E\+?\d\d?)?)(?P<unit>[KMBT]?)")


def overridden_budget_flags(config_file: Path, file: Mapping[str, Any], flags: Sequence[str]) -> list[str]:
    """Return the flag that removes a token budget if a later flag sets the steps."""
    in_file = [name for name in LENGTH_FIELDS if flatten_fields(file).get(name)]
    if len(in_file) > 1:
        raise UsageError(f"{config_file} sets both {STEPS_FIELD} and {TOKENS_FIELD}: remove one of them")
    by_field = flags_by_field(flags)
    if TOKENS_FIELD in by_field and STEPS_FIELD not in by_field:  # An unset shell variable must not remove the budget.
        parse_budget(flag_value(by_field[TOKENS_FIELD]))
    lengths = [*in_file, *(name for name in by_field if name in LENGTH_FIELDS)]
    is_overridden = TOKENS_FIELD in lengths and lengths[-1] == STEPS_FIELD
    return [f"--{TOKENS_FIELD}="] if is_overridden else []


def budget_flags(config: JobConfig, method: str, ranks: int) -> list[str]:
    """Return the flags for the fewest steps that reach the budget, which includes the tokens of a resumed run."""
    if config.training.tokens == "":
        return []
    budget = parse_budget(config.training.tokens)
    try:
        micro_batches, samples = step_batch_sizes(config, ranks)
        schedule = BatchSchedule.parse(
            config.training.batch_schedule if counts_schedule(config) else FIXED, micro_batches
        )
    except (ValueError, ZeroDivisionError):  # A later check reports the batch size or the schedule.
        return []
    tokens_per_step = samples * config.training.seq_len

    step, trained = _resumed_progress(config, tokens_per_step)
    if trained >= budget:
        raise UsageError(
            f"nothing is left to train: {config.checkpoint.initial_load_path} has trained on {trained:,} tokens, and "
            f"{TOKENS_FIELD} ({budget:,}) is the total including those. For {budget:,} more tokens, add "
            f"`--{TOKENS_FIELD} {trained + budget}`"
        )
    steps = schedule.end_step(step, _divide_rounding_up((budget - trained) * micro_batches, tokens_per_step))
    if method in SEMI_SYNC:  # These methods must end with a sync.
        interval = config.fault_tolerance.sync_steps
        steps = interval * _divide_rounding_up(steps, interval)
    return [f"--{STEPS_FIELD}={steps}", f"--{TOKENS_FIELD}={config.training.tokens}"]


def counts_schedule(config: JobConfig) -> bool:
    """Return True if the steps for the budget make up for the smaller steps of a listed batch schedule.

    Versions up to 2.0.0 did not. A resume with the same budget and schedule keeps the rule of its run, because other
    steps would change the learning rate.
    """
    training = config.training
    if training.tokens == "" or training.batch_schedule in (FIXED, ELASTIC):
        return False
    earlier = find_resumed_or_replayed_run(config)
    if earlier is None:
        return True
    has_same_budget = str(earlier.value(TOKENS_FIELD)) == str(training.tokens)
    has_same_schedule = earlier.manifest.batch_schedule == training.batch_schedule
    if has_same_budget and has_same_schedule:
        return bool(earlier.manifest.recorded.get(COUNTED_SCHEDULE_KEY))
    return True


def parse_budget(value: object) -> int:
    match = BUDGET_PATTERN.fullmatch(str(value).upper())
    budget = int(Decimal(match["number"]) * MULTIPLIERS[match["unit"]]) if match else 0
    if budget < 1:
        raise UsageError(f"{TOKENS_FIELD} must be a positive number such as 500M, 10B, 1.5T or 2e9, not {value!r}")
    return budget


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return -(-dividend // max(1, divisor))  # A later check reports a divisor below 1.


def _resumed_progress(config: JobConfig, tokens_per_step: int) -> tuple[int, int]:
    """Return the steps and tokens that the resumed checkpoint has trained. Without its run, assume the same batch."""
    path = Path(config.checkpoint.initial_load_path or "")
    if not (is_resume(config) and (path / on_disk.METADATA_FILE).is_file()):
        return 0, 0
    checkpoint = on_disk.read_contents(path)
    run = find_resumed_or_replayed_run(config)
    if run is None or not run.manifest.phases:
        return checkpoint.step, checkpoint.step * (run.manifest.tokens_per_step if run else tokens_per_step)

    *finished, current = run.manifest.phases
    samples = (checkpoint.step - current["first"]) * current["samples"]
    if samples:  # A checkpoint at the start of a phase has the shortfall of the phase before.
        samples -= checkpoint.shortfall
    return checkpoint.step, sum(phase["tokens"] for phase in finished) + samples * current["seq_len"]
