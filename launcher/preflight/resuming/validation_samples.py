"""Choose the samples that a run validates, which must not depend on the shape of its job."""

from __future__ import annotations

import math
from collections.abc import Collection

from launcher.config.config_type import JobConfig
from launcher.data.batches import MODEL_PARALLEL_DEGREES
from launcher.data.mix import SPREAD_VALIDATION_KEY, VALIDATION_SAMPLES_KEY
from launcher.preflight.saved_run import SavedRun

#: ``validation.steps`` counts the micro-batches of this many ranks, whatever the size of the job is.
VALIDATION_RANKS = 8


def select_validation_samples(
    config: JobConfig, earlier: SavedRun | None, explicit_fields: Collection[str]
) -> dict[str, object]:
    """Return the entries of the manifest's ``recorded`` that select the samples.

    ``earlier`` is the run that is resumed or replayed. Its samples are kept, so that the losses stay comparable.
    """
    steps = max(0, int(config.validation.steps))
    # By default, the batch size follows that of training, which depends on the GPU's memory.
    rows = int(config.validation.local_batch_size) if "validation.local_batch_size" in explicit_fields else 1
    count = steps * rows * VALIDATION_RANKS
    if earlier is None or not earlier.value("validation.enable"):
        return {SPREAD_VALIDATION_KEY: True, VALIDATION_SAMPLES_KEY: count}

    recorded = earlier.manifest.recorded
    defaults = type(config.validation)()
    keeps_steps = steps == max(0, int(earlier.value("validation.steps", defaults.steps)))
    if keeps_steps:
        earlier_rows = int(earlier.value("validation.local_batch_size", defaults.local_batch_size))
        # Runs of versions up to 1.15 recorded no number, and counted the micro-batches of their own ranks.
        count = recorded.get(VALIDATION_SAMPLES_KEY, steps * earlier_rows * _data_parallel_ranks(earlier))
    return {SPREAD_VALIDATION_KEY: bool(recorded.get(SPREAD_VALIDATION_KEY)), VALIDATION_SAMPLES_KEY: count}


def _data_parallel_ranks(run: SavedRun) -> int:
    degrees = (int(run.value(f"parallelism.{name}", 1)) for name in MODEL_PARALLEL_DEGREES)
    return run.manifest.ranks_per_group // math.prod(degrees)
