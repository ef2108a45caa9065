"""Training phases: ranges of steps with the same data, batch size and sequence length.

A phase continues from the step, weights and optimizer state of the previous phase. A dataset that an earlier phase used
is resumed where that phase stopped. Changing the sequence length or the seed changes the sample order, so some data is
then repeated.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from launcher.data import mix
from launcher.data.tokens import count_tokens, token_files


@dataclass(frozen=True, slots=True, kw_only=True)
class Phase:
    """A range of training steps with the same dataset, batch size and sequence length.

    The field names are stored as JSON keys.
    """

    dataset: str
    dataset_path: str | None = None
    seq_len: int
    samples: int
    """Samples per step."""
    first: int = 0
    """Number of steps completed before this phase."""
    last: int | None = None
    """Number of steps completed at the end of this phase, or None if it is the current phase."""
    skipped: int = 0
    """Number of steps' worth of samples that were skipped at the end of this phase."""
    folders: list[str] | None = None
    """Dataset paths as the resuming run spells them, or None to derive them from ``dataset`` and ``dataset_path``."""

    @property
    def tokens(self) -> int:
        """Number of tokens trained on in this phase, or 0 if it has not finished."""
        return ((self.last or self.first) - self.first) * self.samples * self.seq_len

    @property
    def data_config(self) -> tuple[Any, ...]:
        """The parsed dataset mix, sequence length and samples per step. A change to any of them starts a new phase."""
        return mix.parse_mix(self.dataset, self.dataset_path), self.seq_len, self.samples


def parse_phases(text: str) -> list[Phase]:
    """Parse the output of `serialize_phases`, treating "" as no phases, or raise ValueError if it is malformed."""
    try:
        return [Phase(**fields) for fields in json.loads(text or "[]")]
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"invalid training.phases ({error}); it is set by `submit --resume` and must not be edited"
        ) from None


def serialize_phases(phases: Sequence[Phase]) -> str:
    return json.dumps([asdict(phase) for phase in phases], separators=(",", ":"))


def steps_done(phases: Sequence[Phase]) -> int:
    """Return the step at which the last of the phases ended, or 0 if there is none or it has not finished."""
    return phases[-1].last or 0 if phases else 0


def tokens_read(phases: Sequence[Phase]) -> Counter[str]:
    """Return the number of tokens read or skipped in finished phases, by dataset path."""
    read = Counter[str]()
    for phase in phases:
        parts = mix.parse_mix(phase.dataset, phase.dataset_path)
        samples = ((phase.last or phase.first) - phase.first + phase.skipped) * phase.samples
        counts = mix.samples_per_dataset(samples, [part.share for part in parts])
        for folder, count in zip(phase.folders or [part.path for part in parts], counts, strict=True):
            read[folder] += count * phase.seq_len
    return read


def plan_data(config: Any, samples: int) -> tuple[dict[str, Any], list[str]]:
    """Read the token counts of a configuration's datasets, and return ``(plan fields, summary lines for the user)``.

    The fields are ``datasets`` and ``phases`` of a `Plan`, and ``samples`` is the number of samples per step. Raises
    ValueError if the data settings are invalid or token files are missing or corrupt.
    """
    training = config.training
    earlier = parse_phases(training.phases)
    current = _new_phase(config, samples, steps_done(earlier))
    read = tokens_read(earlier)
    datasets = [
        {"name": part.name, "share": float(part.share), "tokens": count_tokens(part.path), "read": read[part.path]}
        for part in mix.parse_mix(training.dataset, training.dataset_path)
    ]

    steps = training.steps - current.first
    tokens = steps * samples * training.seq_len
    epochs = ", ".join(_format_epochs(dataset, tokens) for dataset in datasets)
    lines = [f"{steps:,} steps read {tokens:,} tokens. By the end, the model will have read {epochs}"]
    if earlier:
        lines.insert(0, f"phase {len(earlier) + 1} of training starts after step {current.first:,}")

    phases = [{**asdict(phase), "tokens": phase.tokens} for phase in [*earlier, current]]
    return {"datasets": datasets, "phases": phases}, lines


def describe_dataset_change(config: Any, before: Sequence[Mapping[str, Any]], *, resume_config: Any = None) -> str:
    """Describe the first dataset whose token count has changed since the run started, or return "" if none has.

    A different token count changes the order of all samples in the dataset. Datasets whose token files are missing or
    corrupt are skipped.

    Args:
        config: The run's configuration.
        before: The ``datasets`` recorded by the run. Version 1.0 runs did not record them.
        resume_config: The configuration of a resuming run. If given, only datasets that it also reads are checked.
    """
    training = config.training
    resumed = (resume_config or config).training
    resumed_paths = {os.path.realpath(part.path) for part in mix.parse_mix(resumed.dataset, resumed.dataset_path)}
    for dataset, part in zip(before, mix.parse_mix(training.dataset, training.dataset_path), strict=False):
        if os.path.realpath(part.path) not in resumed_paths:
            continue
        with contextlib.suppress(ValueError):  # The token files are missing or corrupt.
            if dataset["tokens"] != (tokens := count_tokens(part.path)):
                return (
                    f"{part.path} had {dataset['tokens']:,} tokens when this run started and now has {tokens:,}, "
                    "which changes the sample order"
                )
    return ""


def _format_epochs(dataset: Mapping[str, Any], tokens: int) -> str:
    """Format the epochs of a dataset after ``tokens`` more tokens of the mix, as a percentage if less than one."""
    epochs = (dataset["read"] + tokens * dataset["share"]) / dataset["tokens"]
    if epochs < 1:
        return f"{'less than 0.1%' if epochs < 0.001 else f'{epochs:.1%}'} of {dataset['name']}"
    digits = 0 if epochs >= 10 else 2
    return f"{dataset['name']} {epochs:,.{digits}f} times"


def _new_phase(config: Any, samples: int, first: int) -> Phase:
    """Return an unfinished phase with the configuration's data settings that starts after step ``first``."""
    training = config.training
    return Phase(
        dataset=training.dataset,
        dataset_path=training.dataset_path,
        seq_len=training.seq_len,
        samples=samples,
        first=first,
    )


def finished_phases(old: Any, new: Any, samples: tuple[int, int], step: int, skipped: int) -> list[Phase]:
    """Return the phases that are already finished when a run resumes from the checkpoint at ``step``.

    The old run's current phase is included only if the data settings or the seed change, or if steps are skipped. That
    phase then ends at ``step``, and the dataset paths of all phases are respelled as in the new configuration.

    Args:
        old: Configuration of the run that saved the checkpoint.
        new: Configuration of the resuming run.
        samples: Samples per step under the old and the new configuration.
        step: The checkpoint's step.
        skipped: Number of steps' worth of data to skip.
    """
    earlier = parse_phases(old.training.phases)
    first = steps_done(earlier)
    old_phase = _new_phase(old, samples[0], first)
    new_phase = _new_phase(new, samples[1], first)

    same_order = old.debug.seed == new.debug.seed
    if old_phase.data_config == new_phase.data_config and same_order and not skipped:
        return earlier
    finished = [*earlier, replace(old_phase, last=step, skipped=skipped)]
    return [_with_folders(phase, mix.parse_mix(new_phase.dataset, new_phase.dataset_path)) for phase in finished]


def _with_folders(phase: Phase, entries: Sequence[mix.MixEntry]) -> Phase:
    """Return the phase with its dataset paths spelled as they are in ``entries``.

    A path is replaced only if an entry resolves to the same folder, or if the dataset seems to have moved to an entry's
    path.
    """
    by_real_path = {os.path.realpath(part.path): part.path for part in entries}
    old_folders = phase.folders or [part.path for part in mix.parse_mix(phase.dataset, phase.dataset_path)]
    folders = [
        by_real_path.get(os.path.realpath(folder)) or _relocated_folder(folder, entries) for folder in old_folders
    ]
    return phase if folders == old_folders else replace(phase, folders=folders)


def _relocated_folder(folder: str, entries: Sequence[mix.MixEntry]) -> str:
    """Return ``folder`` or, if it has no usable token files, the path of the only entry with the same folder name.

    Such a dataset is assumed to have moved. ``folder`` is also returned if no entry or several entries have that name.
    """
    same_name = [part.path for part in entries if Path(part.path).name == Path(folder).name]
    if len(same_name) != 1:
        return folder

    try:
        token_files(folder)
    except (ValueError, OSError):
        return same_name[0]
    return folder
