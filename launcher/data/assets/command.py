"""`launcher assets`: the tokenizer of a model, and text as token files for training and validation.

An interrupted command goes on when it is run again.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from launcher.common.errors import LAUNCHER, UsageError
from launcher.common.system import Echo
from launcher.data.assets import hub, sources
from launcher.data.assets.convert import TextInput, build_token_files
from launcher.data.assets.documents import DEFAULT_READ_OPTIONS, ReadOptions
from launcher.data.assets.publish import STAGING_DIR, dataset_lock
from launcher.data.assets.sources import SourceRecord
from launcher.data.assets.text_decoding import check_encoding
from launcher.data.assets.text_folder import resolve_inputs
from launcher.data.assets.tokenizer_training import ensure_tokenizer


def download_model_assets(outputs: Path, model: str, *, weights: bool) -> Path:
    """Download the tokenizer of a model, and its weights, if they are wanted."""
    return hub.download_model(hub.parse_model_name(model), outputs / "assets", weights=weights)


def import_c4(
    outputs: Path, name: str, count: int, tokenizer: Path, echo: Echo, *, remove_others: bool = False
) -> Path:
    """Download the first ``count`` shards of c4, and make token files of them. Those that are there are kept."""
    if name not in hub.C4_SHARDS:
        name = name.rpartition("datasets/")[2]  # of its address
        own = Path(name).name
        get = f"`hf download {name} --repo-type dataset --local-dir {own}` (--include takes some of its files)"
        raise UsageError(
            f"there is no dataset {name}: choose {' or '.join(hub.C4_SHARDS)}. For another one on Hugging Face: {get}, and "
            f"then `{LAUNCHER} assets --text {own} --name {own}`"
        )
    pattern, total = hub.C4_SHARDS[name]
    if count > total:
        raise UsageError(f"{name} has only {total} shards: lower --shards")

    place = outputs / "assets" / name
    texts = {}
    for file in map(pattern.format, range(count)):
        stem = Path(file).name.removesuffix(".json.gz")
        texts[stem] = TextInput(
            partial(hub.download_c4_shard, file, place / STAGING_DIR), SourceRecord(f"allenai/c4/{file}")
        )

    with dataset_lock(place):
        build_token_files(place, texts, tokenizer, DEFAULT_READ_OPTIONS, echo, remove_others=remove_others)
    return place


def import_text(
    outputs: Path,
    name: str,
    files: Sequence[Path],
    tokenizer: Path,
    echo: Echo,
    reading: ReadOptions = DEFAULT_READ_OPTIONS,
    *,
    remove_others: bool = False,
    new_tokenizer: int = 0,
) -> Path:
    """Make one token file of each text file of the user. ``alone`` removes token files that earlier commands have made
    of other texts. ``new_tokenizer``: size of the vocabulary of a tokenizer that is made from the texts; 0:
    take ``tokenizer``."""
    if not re.fullmatch(r"\w[\w.-]*", name):
        raise UsageError(f"--name {name!r}: a name is letters, digits, '.', '_' and '-'")
    check_encoding(reading.encoding)
    files = resolve_inputs(files, echo, reading)
    if not files:
        raise UsageError("these files only describe a dataset: name its folder, or all files in it")

    place = outputs / "assets" / name
    with dataset_lock(place):
        made = sources.load_records(place, place / STAGING_DIR)
        by_name = sources.assign_names(files, made, remove_others=remove_others)
        if new_tokenizer:
            tokenizer = ensure_tokenizer(place, list(by_name.values()), new_tokenizer, reading, echo)
        texts = {
            name: TextInput(partial(Path, file), sources.stat_source(file, reading)) for name, file in by_name.items()
        }
        build_token_files(place, texts, tokenizer, reading, echo, remove_others=remove_others)
    return place
