"""Print the training samples of a step, which are the first thing to check after a loss spike."""

from __future__ import annotations

import signal
from pathlib import Path

from launcher.common.errors import UsageError
from launcher.config import flag_lists, titan_config
from launcher.data import preview
from launcher.data.batch_schedule import FIXED
from launcher.data.identity import describe_difference, inspect_dataset
from launcher.data.phases import Phase
from launcher.data.samples import MixedDataset
from launcher.jobs.replay import recorded_schedule
from launcher.preflight import data_rules
from launcher.run.directory import RunDir
from launcher.run.manifest import Manifest


def print_step_samples(run: RunDir, step: int, *, full: bool) -> None:
    """Print the decoded training samples that a run reads at ``step``.

    SIGPIPE is reset to its default action for the whole process.
    """
    manifest = run.manifest()
    if not manifest.tokens_per_step or manifest.steps is None:
        raise UsageError(
            f"cannot show samples for {run.name}: it runs a custom script, whose data the kit does not track"
        )

    config = titan_config.parse_job_config(run.config, flag_lists.effective_flags(manifest.extra_args))
    count = manifest.tokens_per_step // config.training.seq_len
    try:
        phase = Phase.from_config(config, count)
    except ValueError as error:
        raise UsageError(f"{run.manifest_path}: {error}") from None
    positions = _sample_positions(run, manifest, phase, step)

    decoder = preview.TokenDecoder(Path(str(config.model.hf_assets_path)), phase.entries[0].path)
    try:
        samples = MixedDataset(phase)
        for recorded in data_rules.recorded_datasets(manifest, phase):
            if recorded.differs_from(found := inspect_dataset(recorded.path)[0]):
                raise UsageError(
                    f"{recorded.path} {describe_difference(recorded, found)}: the samples of a step can no longer be "
                    "reconstructed"
                )
    except ValueError as error:
        raise UsageError(f"the data of {run.name} is no longer available: {error}") from None

    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Exit silently when piped into `head`.
    for number, position in enumerate(positions, 1):
        file, token = samples.source(position)
        (tokens,) = samples.batch(position, 1).tolist()
        print(f"{number}  {file}, from token {token:,}")
        print(decoder.decode(tokens) if full else f"    {decoder.format_prefix(tokens)}")
    if warning := decoder.round_trip_warning():
        print(warning)


def _sample_positions(run: RunDir, manifest: Manifest, phase: Phase, step: int) -> range:
    # The sizes of an earlier elastic run's steps are recorded with that run.
    earlier = manifest.initial_step if phase.start.shortfall else phase.start.step
    if not earlier < step <= (manifest.steps or 0):
        raise UsageError(f"{run.name} covers steps {earlier + 1} to {manifest.steps}: choose a step in that range")
    if manifest.batch_schedule == FIXED:
        return range((step - 1) * phase.samples, step * phase.samples)

    schedule, known = recorded_schedule(run)
    if step > known:
        raise UsageError(
            f"the samples of step {step} depend on the sizes of the steps before it, but {run.name} has recorded only "
            f"{known} steps: wait, or choose an earlier step"
        )
    if schedule.dropped_shortfall and step <= (last_dropped := schedule.entries[0][0]):
        raise UsageError(
            f"the events of {run.name} no longer contain the sizes of steps 1 to {last_dropped}: choose a later step"
        )
    micro_batch = phase.samples // schedule.full
    first = (step - 1) * phase.samples - phase.start.shortfall - schedule.shortfall(step - 1) * micro_batch
    return range(first, first + schedule.size(step - 1) * micro_batch)
