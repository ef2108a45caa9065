"""Keep the split of `assets --holdout` the same in all imports of a dataset, so that no document changes sides."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Collection, Iterable, Mapping
from decimal import Decimal
from pathlib import Path

from launcher.assets import sources
from launcher.assets.conversion import TextInput
from launcher.assets.formats.holdout import Holdout
from launcher.assets.publish import has_tokens
from launcher.common.errors import UsageError
from launcher.data.completeness import STAGING_DIR, names_with_suffix

VALIDATION_SUFFIX = "_validation"
#: The key of a `Holdout` in `SourceRecord.how`.
HOLDOUT_KEY = "holdout"
#: Subfolder for the records of inputs whose documents are all on the other side, which have no token file.
OTHER_SIDE_DIR = ".other-side"
MAX_SHARE = 0.5


def parse_share(text: str) -> float:
    match = re.fullmatch(r"([0-9]+\.?[0-9]*|\.[0-9]+)(%?)", text)
    share = float(Decimal(match[1]) / (100 if match[2] else 1)) if match else 0.0
    if not 0 < share <= MAX_SHARE:
        raise UsageError(f"--holdout must be a share above 0 and up to 50%, such as 1% or 0.01, not {text!r}")
    return share


def format_share(share: float) -> str:
    return f"{(Decimal(repr(share)) * 100).normalize():f}%"


def validation_folder(dataset: Path) -> Path:
    return dataset.with_name(dataset.name + VALIDATION_SUFFIX)


def choose_share(dataset: Path, requested: float, *, remove_others: bool) -> float:
    """Return the share that an import holds out, or 0. Without a ``requested`` share, the dataset keeps its own."""
    own = _recorded_holdout(dataset)
    if own and own.is_validation:
        raise UsageError(
            f"{dataset} contains the documents that --holdout took from another dataset: import the text with "
            f"--name {dataset.name.removesuffix(VALIDATION_SUFFIX)}, or choose another --name"
        )
    share = requested or (own.share if own else 0.0)
    if not share:
        return 0.0

    validation = validation_folder(dataset)
    other = _recorded_holdout(validation)
    if has_tokens(validation) and not (other and other.is_validation):
        raise UsageError(
            f"--holdout writes to {validation}, which contains other data: rename that folder, or choose another --name"
        )
    for folder, recorded in (dataset, own), (validation, other):
        earlier = recorded.share if recorded else 0.0
        if has_tokens(folder) and earlier != share and not remove_others:
            how = f"with --holdout {format_share(earlier)}" if earlier else "without --holdout"
            raise UsageError(
                f"{folder} was imported {how}, so --holdout {format_share(share)} would move documents between "
                "training and validation: choose another --name, or add --replace and specify all files"
            )
    return share


def _recorded_holdout(dataset: Path) -> Holdout | None:
    records = sources.load_records(dataset).values()
    stored = [record.how[HOLDOUT_KEY] for record in records if record.how and HOLDOUT_KEY in record.how]
    return Holdout(**stored[0]) if stored else None


def without_other_side(dataset: Path, texts: Mapping[str, TextInput]) -> dict[str, TextInput]:
    """Omit the unchanged inputs that had no document for this dataset, so that a rerun does not count as a change."""
    by_file = {record.file: record for record in sources.records_in(dataset / OTHER_SIDE_DIR).values()}
    return {name: text for name, text in texts.items() if by_file.get(text.source.file) != text.source}


def record_other_side(dataset: Path, texts: Iterable[TextInput]) -> None:
    """Record inputs that produced no token file. They reserve no name, so each record is named after its path."""
    folder = dataset / OTHER_SIDE_DIR
    folder.mkdir(exist_ok=True)
    for text in texts:
        digest = hashlib.blake2b(os.fsencode(text.source.file), digest_size=8).hexdigest()
        sources.save_record(folder / f"{digest}.idx", text.source)


def require_documents(dataset: Path, holdout: Holdout, names: Collection[str], *, remove_others: bool) -> None:
    """Reject an import of the token files ``names`` that would leave one side of the split empty."""
    staged, published = names_with_suffix(dataset / STAGING_DIR, ".idx"), names_with_suffix(dataset, ".idx")
    if (staged | published).intersection(names) or (published and not remove_others):
        return
    problem = "none" if holdout.is_validation else "all"
    raise UsageError(
        f"--holdout {format_share(holdout.share)} holds out {problem} of the documents: add more text, or change the "
        "share. A plain text file is one document, unless you split it, as with --separator '\\n\\n'"
    )
