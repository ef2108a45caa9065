"""Plan a run of 0 steps, which only validates its initial weights."""

from __future__ import annotations

from launcher.common.errors import UsageError
from launcher.config.config_type import JobConfig
from launcher.config.extra_fields import RESUME_FIELDS
from launcher.data.batch_schedule import FIXED
from launcher.data.mix import parse_validation_sets


def is_scoring(config: JobConfig) -> bool:
    return bool(config.training.steps == 0 and config.training.tokens == "")


def scoring_flags(config: JobConfig) -> list[str]:
    """Return the flags that turn a config, or the settings of a resumed run, into those of a scoring run.

    The trainer opens a training dataset even if it reads no sample. A validation set takes that place, so that the
    training data need not exist.
    """
    if not (config.checkpoint.initial_load_path or config.checkpoint.initial_load_in_hf):
        raise UsageError(
            "training.steps is 0, which scores a model without training, but the run has no weights: add --from FOLDER "
            "or --resume RUN, or set a positive number of steps"
        )
    try:
        first_set = parse_validation_sets(config.validation.dataset, config.validation.dataset_path)[0]
    except ValueError as error:
        raise UsageError(f"validation.dataset: {error}") from None
    return [
        "--checkpoint.initial_load_model_only",
        "--checkpoint.no_enable",
        "--validation.enable",
        "--training.dataset=validation",
        f"--training.dataset_path={first_set.path}",
        f"--training.batch_schedule={FIXED}",
        "--fault_tolerance.semi_sync_method=",
        RESUME_FIELDS["training.data_position"],
    ]
