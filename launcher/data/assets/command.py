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
from launcher.data.assets.characters import check_encoding
from launcher.data.assets.convert import Text, make
from launcher.data.assets.documents import PLAIN, Reading
from launcher.data.assets.publish import UNFINISHED, locked
from launcher.data.assets.sources import Source
from launcher.data.assets.text_folder import text_files
from launcher.data.assets.vocabulary import learn


def published(outputs: Path, model: str, *, weights: bool) -> Path:
    """Download the tokenizer of a model, and its weights, if they are wanted."""
    return hub.download_model(hub.model_name(model), outputs / "assets", weights=weights)


def dataset(outputs: Path, name: str, count: int, tokenizer: Path, echo: Echo, *, alone: bool = False) -> Path:
    """Download the first ``count`` shards of c4, and make token files of them. Those that are there are kept."""
    if name not in hub.C4:
        name = name.rpartition("datasets/")[2]  # of its address
        own = Path(name).name
        get = f"`hf download {name} --repo-type dataset --local-dir {own}` (--include takes some of its files)"
        raise UsageError(
            f"there is no dataset {name}: choose {' or '.join(hub.C4)}. For another one on Hugging Face: {get}, and "
            f"then `{LAUNCHER} assets --text {own} --name {own}`"
        )
    pattern, total = hub.C4[name]
    if count > total:
        raise UsageError(f"{name} has only {total} shards: lower --shards")

    place = outputs / "assets" / name
    texts = {}
    for file in map(pattern.format, range(count)):
        stem = Path(file).name.removesuffix(".json.gz")
        texts[stem] = Text(partial(hub.download, file, place / UNFINISHED), Source(f"allenai/c4/{file}"))

    with locked(place):
        make(place, texts, tokenizer, PLAIN, echo, alone=alone)
    return place


def text(
    outputs: Path,
    name: str,
    files: Sequence[Path],
    tokenizer: Path,
    echo: Echo,
    reading: Reading = PLAIN,
    *,
    alone: bool = False,
    new_tokenizer: int = 0,
) -> Path:
    """Make one token file of each text file of the user. ``alone`` removes token files that earlier commands have made
    of other texts. ``new_tokenizer``: size of the vocabulary of a tokenizer that is made from the texts; 0:
    take ``tokenizer``."""
    if not re.fullmatch(r"\w[\w.-]*", name):
        raise UsageError(f"--name {name!r}: a name is letters, digits, '.', '_' and '-'")
    check_encoding(reading.encoding)
    files = text_files(files, echo, reading)
    if not files:
        raise UsageError("these files only describe a dataset: name its folder, or all files in it")

    place = outputs / "assets" / name
    with locked(place):
        made = sources.known(place, place / UNFINISHED)
        by_name = sources.names(files, made, alone=alone)
        if new_tokenizer:
            tokenizer = learn(place, list(by_name.values()), new_tokenizer, reading, echo)
        texts = {name: Text(partial(Path, file), sources.current(file, reading)) for name, file in by_name.items()}
        make(place, texts, tokenizer, reading, echo, alone=alone)
    return place
