"""Turn ``--batch-schedule`` into a torchtitan flag, and check that the run can follow that schedule.

The run's manifest stores the flag, so every replica group uses the same value and a resumed run inherits it.
"""

from __future__ import annotations

from collections.abc import Iterator

from launcher.common.errors import UsageError
from launcher.config.settings import Settings
from launcher.data.batch_advice import Batch
from launcher.data.batch_schedule import ELASTIC, FIXED, BatchSchedule
from launcher.run.training_plan import SEMI_SYNC

FIELD = "training.batch_schedule"


def schedule_flags(settings: Settings, configured: str) -> list[str]:
    """Return any flag that is needed to replace ``configured`` with the setting."""
    is_set = "batch_schedule" in settings.model_fields_set
    return [f"--{FIELD}={settings.batch_schedule}"] if is_set and settings.batch_schedule != configured else []


def find_method_problems(text: str, method: str) -> Iterator[str]:
    if text != FIXED and method in SEMI_SYNC:
        yield (
            f"an elastic or replayed batch schedule requires that the replica groups share each step's samples, but "
            f"with {method}, each group reads its own: add --batch-schedule {FIXED}"
        )


def check_schedule(text: str, full: int, initial_step: int) -> None:
    """Raise UsageError if the run cannot follow the schedule ``text``."""
    try:
        schedule = BatchSchedule.parse(text, full)
    except ValueError as error:
        raise UsageError(f"--batch-schedule: {error}") from None
    if schedule.entries and (first := schedule.entries[0][0]) > initial_step:
        raise UsageError(
            f"the batch schedule starts at step {first + 1:,}, but this run starts at step {initial_step + 1:,}: "
            f"resume from a later checkpoint, or begin the schedule with {initial_step + 1}:{full}"
        )


def describe_schedule(text: str, batch: Batch, groups: int, chosen_for: int) -> str:
    """Describe the steps of a run whose schedule ``text`` is not fixed."""
    if text != ELASTIC:
        smallest = min(size for _, size in BatchSchedule.parse(text, batch.micro_batches).entries)
        return f"the steps follow a batch schedule, whose smallest step has {smallest} micro-batches"
    if groups == 1:
        return "the elastic batch schedule has no effect while the run has one replica group"
    usual = batch.elastic(groups, chosen_for)
    reduced = batch.elastic(groups - 1, chosen_for)
    after_loss = (
        f"if a replica group is lost, a step has {reduced.micro_batches} of {batch.micro_batches} micro-batches, and "
        f"{reduced.speed(groups - 1) / usual.speed(groups):.0%} of the throughput remains (calculated). The number of "
        "steps does not change"
    )
    if usual == batch:
        return after_loss
    return (
        f"{groups} replica groups share {usual.micro_batches} micro-batches evenly, so the run reads "
        f"{usual.micro_batches / batch.micro_batches:.0%} of the tokens in this plan; {after_loss}"
    )
