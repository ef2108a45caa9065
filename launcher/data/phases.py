"""Phases of a training: stretches of steps with the same data, batch size and sequence length.

A phase goes on with the step, the weights and the optimizer of the one before. Of a dataset that was read before, it
reads on where that ended. With another sequence length or seed, the samples have another order, so it reads some text
again.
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
    """What one phase reads."""

    dataset: str
    dataset_path: str | None = None
    seq_len: int
    samples: int
    """Of each step."""
    first: int = 0
    """Steps that were done before it."""
    last: int | None = None
    """Steps that were done after it; None: it goes on."""
    skipped: int = 0
    """Steps whose samples were left out at its end."""
    folders: list[str] | None = None
    """Of its datasets, as the run that goes on writes their paths; None: as they are written here."""

    @property
    def tokens(self) -> int:
        """Tokens that the model has learnt from, once the phase is over."""
        return ((self.last or self.first) - self.first) * self.samples * self.seq_len

    @property
    def data_config(self) -> tuple[Any, ...]:
        """What makes it another phase."""
        return mix.parse_mix(self.dataset, self.dataset_path), self.seq_len, self.samples


def parse_phases(text: str) -> list[Phase]:
    """Phases as `serialize_phases` writes them. Raises ValueError if they are not."""
    try:
        return [Phase(**one) for one in json.loads(text or "[]")]
    except (TypeError, ValueError) as error:
        raise ValueError(f"training.phases is written by `submit --resume`, and not by hand ({error})") from None


def serialize_phases(phases: Sequence[Phase]) -> str:
    return json.dumps([asdict(phase) for phase in phases], separators=(",", ":"))


def steps_done(phases: Sequence[Phase]) -> int:
    """Steps after which these phases are over."""
    return phases[-1].last or 0 if phases else 0


def tokens_read(phases: Sequence[Phase]) -> Counter[str]:
    """How many tokens of each dataset were read, or left out, in phases that are over. By its folder."""
    read = Counter[str]()
    for phase in phases:
        parts = mix.parse_mix(phase.dataset, phase.dataset_path)
        samples = ((phase.last or phase.first) - phase.first + phase.skipped) * phase.samples
        counts = mix.samples_per_dataset(samples, [part.share for part in parts])
        for folder, count in zip(phase.folders or [part.path for part in parts], counts, strict=True):
            read[folder] += count * phase.seq_len
    return read


def plan_data(config: Any, samples: int) -> tuple[dict[str, Any], list[str]]:
    """What a configuration reads with so many samples in a step: ``datasets`` and ``phases`` of a `Plan`, and lines for
    people."""
    training = config.training
    earlier = parse_phases(training.phases)
    now = _new_phase(config, samples, steps_done(earlier))
    read = tokens_read(earlier)
    datasets = [
        {"name": part.name, "share": float(part.share), "tokens": count_tokens(part.path), "read": read[part.path]}
        for part in mix.parse_mix(training.dataset, training.dataset_path)
    ]

    steps = training.steps - now.first
    tokens = steps * samples * training.seq_len
    times = ", ".join(_format_epochs(each, tokens) for each in datasets)
    lines = [f"{steps:,} steps read {tokens:,} tokens. At the end, the model has read the dataset {times}"]
    if earlier:
        lines.insert(0, f"phase {len(earlier) + 1} of this training begins after step {now.first:,}")

    phases = [{**asdict(phase), "tokens": phase.tokens} for phase in [*earlier, now]]
    return {"datasets": datasets, "phases": phases}, lines


def describe_dataset_change(config: Any, before: Sequence[Mapping[str, Any]], *, resume_config: Any = None) -> str:
    """Which dataset has other tokens than a run has read; empty if none has. All its samples have another order then.
    ``before`` has the ``datasets`` of the run (those of version 1.0 do not say it). If a run goes on, with the
    configuration ``reader``, only what it also reads counts."""
    training = config.training
    still = (resume_config or config).training
    still_read = {os.path.realpath(part.path) for part in mix.parse_mix(still.dataset, still.dataset_path)}
    for dataset, part in zip(before, mix.parse_mix(training.dataset, training.dataset_path), strict=False):
        if os.path.realpath(part.path) not in still_read:
            continue
        with contextlib.suppress(ValueError):  # there are no token files any more
            if dataset["tokens"] != (tokens := count_tokens(part.path)):
                return (
                    f"{part.path} had {dataset['tokens']:,} tokens when this run began, and has {tokens:,} now, in "
                    "another order"
                )
    return ""


def _format_epochs(dataset: Mapping[str, Any], tokens: int) -> str:
    """How often a dataset was read after so many further tokens of the mix."""
    times = (dataset["read"] + tokens * dataset["share"]) / dataset["tokens"]
    digits = 0 if times >= 10 else 2
    return f"{dataset['name']} {times:,.{digits}f} times"


def _new_phase(config: Any, samples: int, first: int) -> Phase:
    training = config.training
    return Phase(
        dataset=training.dataset,
        dataset_path=training.dataset_path,
        seq_len=training.seq_len,
        samples=samples,
        first=first,
    )


def finished_phases(old: Any, new: Any, samples: tuple[int, int], step: int, skipped: int) -> list[Phase]:
    """The phases that are over when a run goes on from a checkpoint.

    Args:
        old: configuration of the run that has saved it.
        new: configuration with which the training goes on.
        samples: of a step, with the old and with the new one.
        skipped: steps whose text is left out.
    """
    earlier = parse_phases(old.training.phases)
    first = steps_done(earlier)
    was = _new_phase(old, samples[0], first)
    will_be = _new_phase(new, samples[1], first)

    same_order = old.debug.seed == new.debug.seed
    if was.data_config == will_be.data_config and same_order and not skipped:
        return earlier
    over = [*earlier, replace(was, last=step, skipped=skipped)]
    return [_with_folders(phase, mix.parse_mix(will_be.dataset, will_be.dataset_path)) for phase in over]


def _with_folders(phase: Phase, named: Sequence[mix.MixEntry]) -> Phase:
    """The phase, with its folders written as in ``named``, where they are the same."""
    written = {os.path.realpath(part.path): part.path for part in named}
    known = phase.folders or [part.path for part in mix.parse_mix(phase.dataset, phase.dataset_path)]
    folders = [written.get(os.path.realpath(folder)) or _relocated_folder(folder, named) for folder in known]
    return phase if folders == known else replace(phase, folders=folders)


def _relocated_folder(folder: str, named: Sequence[mix.MixEntry]) -> str:
    """Where the dataset of a folder is now: if that has no token files any more, in the one of the same name."""
    same = [part.path for part in named if Path(part.path).name == Path(folder).name]
    if len(same) != 1:
        return folder

    try:
        token_files(folder)
    except (ValueError, OSError):
        return same[0]
    return folder
