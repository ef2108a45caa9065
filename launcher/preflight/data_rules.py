"""Whether the tokenizer and the token files of a training are there, and fit each other and the model. If something is
missing, the error has the command that makes it.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from launcher.common.errors import LAUNCHER
from launcher.data.mix import MixEntry, parse_mix, parse_validation_sets
from launcher.data.tokens import (
    INCOMPLETE_MARKER,
    TokenFileInfo,
    is_same_tokenizer,
    map_in_threads,
    read_source,
    token_files,
    tokenizer_conversion_hint,
)
from launcher.preflight import ignored_fields
from launcher.settings import Settings

#: Where `launcher assets` puts what it gets.
ASSETS_DIR = Path("outputs/assets")
#: What `launcher assets --dataset` gets.
PUBLIC_DATASETS = ("c4", "c4_validation")
#: Any of these makes a folder a tokenizer.
TOKENIZER_FILES = ("tokenizer.json", "vocab.json", "vocab.txt")
#: Parts of a token file in which the highest token is looked for. To read all of it may take minutes.
MAX_SCAN_WINDOWS = 16
#: Tokens in each part.
SCAN_WINDOW_TOKENS = 1 << 16


def find_data_problems(config: Any, settings: Settings) -> Iterator[str]:
    """What is missing, or does not fit."""
    yield from _check_tokenizer(config, settings)
    tokenizer = Path(str(config.model.hf_assets_path))
    for name, section in _data_sections(config).items():
        where = ignored_fields.field_source(
            settings, f"{name}.dataset_path" if section.dataset_path else f"{name}.dataset"
        )
        try:
            datasets = _datasets(name, section)
        except ValueError as error:
            yield f"{where}: {error}"
            continue
        for dataset in datasets:
            yield from _check_dataset(dataset, section.seq_len, where, tokenizer)


def _data_sections(config: Any) -> dict[str, Any]:
    """The sections that name datasets."""
    return {"training": config.training} | ({"validation": config.validation} if config.validation.enable else {})


def _datasets(name: str, section: Any) -> list[MixEntry]:
    return (parse_mix if name == "training" else parse_validation_sets)(section.dataset, section.dataset_path)


# -- tokenizer ---------------------------------------------------------------------------------


def _check_tokenizer(config: Any, settings: Settings) -> Iterator[str]:
    """What is wrong with the tokenizer."""
    folder = Path(str(config.model.hf_assets_path))
    is_named = config.model.hf_assets_path != type(config)().model.hf_assets_path
    if is_named and not any((folder / name).is_file() for name in TOKENIZER_FILES):
        convert = tokenizer_conversion_hint([file.name for file in folder.glob("*")], folder, folder)
        get = f"run `{LAUNCHER} {_command_for_tokenizer(folder)}` on the login node{_flag_for_tokenizer(folder)}"
        yield f"no tokenizer in {folder} ({ignored_fields.field_source(settings, 'model.hf_assets_path')}): {convert or get}"

    settings_file = folder / "tokenizer_config.json"
    try:
        json.loads(settings_file.read_text(encoding="utf-8"))
    except FileNotFoundError:
        pass
    except ValueError as error:  # torchtitan would fail, too, when it masks documents or when the model is exported
        yield f"{settings_file} cannot be read ({error}): get the tokenizer again, or save the file as plain UTF-8"


def _command_for_tokenizer(folder: Path) -> str:
    """The command that gets the tokenizer for which a folder is named."""
    if "debug" in str(folder):
        return "assets --debug"
    owner = folder.parent if len(folder.parts) == 2 and not folder.parent.exists() else "OWNER"
    return f"assets --model {'meta-llama' if folder.name.startswith('Llama-') else owner}/{folder.name}"


def _flag_for_tokenizer(folder: Path) -> str:
    """What else to do if `launcher assets` puts the tokenizer into another folder than the one that is named. The
    configurations of torchtitan name ``./assets/hf/Llama-3.1-8B``."""
    place = ASSETS_DIR / folder.name
    if "debug" in str(folder) or folder.absolute() == place.absolute():
        return ""
    return f", and add `-- --model.hf_assets_path={place}`"


# -- token files -------------------------------------------------------------------------------


def _check_dataset(dataset: MixEntry, seq_len: int, where: str, tokenizer: Path) -> Iterator[str]:
    try:
        files = token_files(dataset.path)
    except ValueError as error:
        place = ASSETS_DIR / Path(dataset.path).name
        is_made_there = Path(dataset.path).absolute() == place.absolute()
        then = "or correct the path" if is_made_there else f"and name {place}, or correct the path"
        yield f"{error} ({where}): run `{LAUNCHER} {_command_for_dataset(dataset, tokenizer)}`, {then}"
        return

    count = sum(file.length for file in files)
    if count <= seq_len:
        yield (
            f"{dataset.path} has {count:,} tokens, and one sample needs {seq_len + 1:,}: add text, or lower the seq_len"
        )

    folder = files[0].path.parent
    if (folder / INCOMPLETE_MARKER).exists():
        yield (
            f"{folder} is not complete: wait for the end of `{LAUNCHER} assets`, or run it again if it was interrupted"
        )

    used = folder / "tokenizer" / "tokenizer.json"
    chosen = tokenizer / "tokenizer.json"
    if used.is_file() and chosen.is_file() and not is_same_tokenizer(used, chosen):
        yield f"{folder} was made with another tokenizer than {chosen}: add `-- --model.hf_assets_path={used.parent}`"


def _command_for_dataset(dataset: MixEntry, tokenizer: Path) -> str:
    """The command that makes the token files of a dataset."""
    name = Path(dataset.path).name
    if name.startswith("debug"):
        return "assets --debug"
    what = f"--dataset {name} --shards N" if name in PUBLIC_DATASETS else f"--text FILES --name {name}"
    return f"assets {what} --tokenizer {tokenizer if tokenizer.is_dir() else ASSETS_DIR / tokenizer.name}"


def find_vocabulary_problems(config: Any, vocabulary: int) -> Iterator[str]:
    """Datasets with tokens that the model does not know. ``vocabulary`` is how many it knows."""
    for name, section in _data_sections(config).items():
        for dataset in _datasets(name, section):
            highest = max(map_in_threads(_max_token_id, token_files(dataset.path)))
            if highest >= vocabulary:
                yield (
                    f"{dataset.path} has tokens up to number {highest:,}, and the model knows only {vocabulary:,} "
                    "tokens: import the text with the tokenizer of the model"
                )


def _max_token_id(file: TokenFileInfo) -> int:
    """The highest number of a token in a file.

    `launcher assets` has written it down. Large files of other programs are not read as a whole.
    """
    known: int = read_source(file.path).get("largest", -1)
    if known >= 0 or not file.length:
        return known

    import numpy as np

    tokens = np.memmap(file.path, file.dtype, "r")
    count = min(MAX_SCAN_WINDOWS, -(-len(tokens) // SCAN_WINDOW_TOKENS))
    starts = [number * len(tokens) // count for number in range(count)]
    return max(int(tokens[start : start + SCAN_WINDOW_TOKENS].max()) for start in starts)


# -- validation --------------------------------------------------------------------------------


def validation_overlap_warnings(config: Any) -> Iterator[str]:
    """What a person is told of validation sets with texts that the model learns from."""
    if not config.validation.enable:
        return
    from launcher.data import document_index, overlap

    training = [
        index for part in _datasets("training", config.training) for index in document_index.load_indexes(part.path)
    ]
    for each in _datasets("validation", config.validation):
        overlapping = overlap.find_validation_leakage(document_index.load_indexes(each.path), training)
        if overlapping.is_significant:
            yield (
                f"the training reads texts of the validation set {each.name}: {overlapping.num_matches:,} of "
                f"{overlapping.num_checked:,} that were looked for, such as one in {overlapping.example[1]}. So its "
                "loss will look better than the model is: take other text for one of them"
            )
