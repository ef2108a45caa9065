"""A mix of datasets: which share of the samples comes from which, and which sample stands at which position.

What stands at a position follows from the shares alone. So every replica group can compute any part of a step.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from launcher.data.tokens import boundary_tokens, data_path


@dataclass(frozen=True, slots=True)
class MixEntry:
    """One dataset of a mix."""

    name: str
    path: str
    """Folder of its token files."""
    share: Fraction
    """Of all samples, from 0 to 1."""


def parse_mix(dataset: str, dataset_path: str | None = None) -> list[MixEntry]:
    """The datasets that a configuration names, such as ``c4`` or ``c4=0.7,mine=0.3``. ``dataset_path``: folder of the
    one dataset, if it is not in ``outputs/assets``. Raises ValueError if a weight is missing, or no number above 0."""
    if dataset_path and re.search("=.*,", dataset):
        raise ValueError("training.dataset_path is for one dataset: leave it out, and write folder/a=0.7,folder/b=0.3")
    if "," in dataset and "=" not in dataset:
        equal = ",".join(f"{name.strip()}=1" for name in dataset.split(",") if name.strip())
        raise ValueError(f"say how much of each dataset is to be read: {equal}, for example")
    if dataset_path or "=" not in dataset:
        return [MixEntry(dataset, data_path(dataset, dataset_path), Fraction(1))]

    weights: dict[str, Fraction] = {}
    for one in dataset.split(","):
        name, _, weight = (word.strip() for word in one.rpartition("="))
        if not name or not re.fullmatch(r"\d+\.?\d*|\.\d+", weight) or not Fraction(weight):
            raise ValueError(f"{one!r} is no dataset with its weight: write c4=0.7,mine=0.3")
        if name in weights:
            raise ValueError(f"{name} is there twice: add its weights up")
        weights[name] = Fraction(weight)

    whole = sum(weights.values())
    return [MixEntry(name, _dataset_folder(name), weight / whole) for name, weight in sorted(weights.items())]


def boundary_token_ids(dataset: str, dataset_path: str | None = None) -> tuple[int | None, int | None] | None:
    """Tokens that begin and end each text of these datasets; None if they do not say so any more.

    The tokenizer may name none, as that of GPT-2, or others.
    """
    for part in parse_mix(dataset, dataset_path):
        if tokens := boundary_tokens(part.path):
            begin, end = tokens
            return (begin[0] if begin else None), (end[-1] if end else None)
    return None


def parse_validation_sets(dataset: str, dataset_path: str | None = None) -> list[MixEntry]:
    """The datasets of a validation, such as ``c4_validation,mine_validation``. Each has a loss of its own. Raises
    ValueError if one has a weight, or is there twice."""
    names = [dataset] if dataset_path else [name.strip() for name in dataset.split(",")]
    for name in names:
        if "=" in name or not name or names.count(name) > 1:
            raise ValueError(f"{name!r} is no validation set, or there twice: write c4_validation,mine")
    return [MixEntry(name, _dataset_folder(name, dataset_path), Fraction(1)) for name in names]


def _dataset_folder(name: str, path: str | None = None) -> str:
    return path or (name if "/" in name else data_path(name, None))


def locate_sample(position: int, shares: Sequence[Fraction]) -> tuple[int, int]:
    """Which dataset has the sample at a position of the mix, and which of its samples that is.

    Each dataset has its samples at even distances. Among any number of samples in a row, none has two more or fewer
    than its share.
    """
    rest = Fraction(1)
    for number, share in enumerate(shares[:-1]):
        part = share / rest
        before = position * part.numerator // part.denominator
        if (position + 1) * part.numerator // part.denominator > before:
            return number, before
        position -= before
        rest -= share
    return len(shares) - 1, position


def samples_per_dataset(samples: int, shares: Sequence[Fraction]) -> list[int]:
    """How many of the first samples of a mix are of each dataset."""
    rest = Fraction(1)
    per_dataset = []
    for share in shares[:-1]:
        part = share / rest
        per_dataset.append(samples * part.numerator // part.denominator)
        samples -= per_dataset[-1]
        rest -= share
    return [*per_dataset, samples]
