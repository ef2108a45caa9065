"""Token files: what a run trains on.

Their format is Megatron-LM's indexed dataset, which NeMo and GPT-NeoX read and write, too.
NAME.bin holds the tokens of all documents, one after the other. NAME.idx holds the type of the tokens, and
the length and the place of each document.
"""

from __future__ import annotations

import contextlib
import filecmp
import json
import os
import re
import struct
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from launcher.common.errors import LAUNCHER

#: Beginning of NAME.idx: magic, version, type of the tokens, number of sequences, and number of
#: documents plus one. Then follow the lengths (int32), the places in bytes (int64), and the numbers
#: of the sequences that begin documents (int64).
HEADER = struct.Struct("<9sQBQQ")
MAGIC = b"MMIDIDX\x00\x00"
#: Megatron-LM's numbers for types of tokens: their name in numpy, and their size in bytes.
TOKEN_DTYPES = {4: ("int32", 4), 5: ("int64", 8), 8: ("uint16", 2)}

#: In a folder while its token files are put there or replaced.
INCOMPLETE_MARKER = ".incomplete"

#: Files that are read at the same time. A network disk takes a while for each answer, and there may be 50,000 files.
IO_THREADS = 32

#: File of a tokenizer that decides which tokens a text has.
TOKENIZER_FILE = "tokenizer.json"
#: Files of tokenizers in formats that came before tokenizer.json.
LEGACY_TOKENIZER_FILES = ("tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "vocab.json", "vocab.txt")

#: What a tokenizer.json says of a batch, and of the tokens around a text. Those in it are the same without that.
IGNORED_TOKENIZER_KEYS = ("truncation", "padding", "post_processor")

Item = TypeVar("Item")
Result = TypeVar("Result")


class TokenFileInfo(NamedTuple):
    path: Path
    """Of NAME.bin."""
    dtype: str
    """What numpy calls the type of its tokens."""
    length: int
    """Number of its tokens."""


def data_path(dataset: object, dataset_path: object) -> str:
    """Folder of the token files that ``training.dataset`` and ``training.dataset_path`` mean."""
    return str(dataset_path or f"./outputs/assets/{dataset}")


def token_files(path: str) -> list[TokenFileInfo]:
    """The token files of a folder, sorted by name; or the one file NAME, NAME.bin or NAME.idx. Raises ValueError if
    there is none, or one is not whole."""
    place = Path(path)
    if place.is_dir():
        indexes = sorted(place.glob("*.idx"))
    else:
        name = path.removesuffix(".bin").removesuffix(".idx")
        indexes = [index for index in [Path(f"{name}.idx")] if index.is_file()]
    if not indexes:
        raise ValueError(f"no token files (*.bin with *.idx) in {path}")
    return map_in_threads(_inspect_token_file, indexes)


def count_tokens(path: str) -> int:
    """Number of tokens in a folder, as `token_files` finds them."""
    return sum(file.length for file in token_files(path))


def map_in_threads(read: Callable[[Item], Result], files: Iterable[Item]) -> list[Result]:
    """What ``read`` returns for each file. It is called in several threads."""
    with ThreadPoolExecutor(IO_THREADS) as pool:
        return list(pool.map(read, files))


def _inspect_token_file(index: Path) -> TokenFileInfo:
    tokens = index.with_suffix(".bin")
    try:
        dtype, size = _read_dtype_and_size(index)
        if (actual_size := tokens.stat().st_size) != size:
            raise ValueError(f"{tokens.name} has {actual_size} bytes, not {size}")
    except (OSError, ValueError, KeyError, struct.error) as error:
        raise ValueError(f"{index} cannot be used ({error}): delete it and make it again") from error
    return TokenFileInfo(tokens, dtype, size // dict(TOKEN_DTYPES.values())[dtype])


def _read_dtype_and_size(index: Path) -> tuple[str, int]:
    """The type of the tokens that an index describes, and the size of their file: it ends with the last sequence."""
    # With a buffer, 4 MB would be read at each of these places on Lustre.
    with index.open("rb", buffering=0) as file:
        magic, version, code, count, _ = HEADER.unpack(file.read(HEADER.size))
        if (magic, version) != (MAGIC, 1) or not count:
            raise ValueError("not an index of tokens")

        file.seek(4 * (count - 1), os.SEEK_CUR)
        (length,) = struct.unpack("<i", file.read(4))
        file.seek(8 * (count - 1), os.SEEK_CUR)
        (start,) = struct.unpack("<q", file.read(8))

    dtype, size = TOKEN_DTYPES[code]
    return dtype, start + length * size


def read_source(tokens: Path) -> dict[str, Any]:
    """What `launcher assets` knew of a token file when it made that, as in `launcher.data.assets.sources.SourceRecord`.
    Version 1.0.0 has written only the path of the text, and other programs write nothing."""
    with contextlib.suppress(OSError, ValueError):
        text = tokens.with_suffix(".source").read_text(encoding="utf-8", errors="surrogateescape")
        return dict(json.loads(text)) if text.startswith("{") else {"file": text}
    return {}


def boundary_tokens(path: str) -> tuple[list[int], list[int]] | None:
    """The tokens before and after each text, if they were written down."""
    for source in sorted(Path(path).glob("*.source")):
        if how := read_source(source).get("how"):
            return how["begin"], how["end"]
    return None


def find_tokenizer(folder: Path) -> Path:
    """The folder in which a tokenizer is looked for: if it has none, the one of the same name in which torchtitan and
    its guides put tokenizers."""
    other = Path("assets/hf", folder.name)
    return other if not (folder / TOKENIZER_FILE).is_file() and (other / TOKENIZER_FILE).is_file() else folder


def tokenizer_conversion_hint(files: Collection[str], model: object, folder: Path) -> str:
    """How to make a ``tokenizer.json`` in a folder, for a model (its name on Hugging Face, or its folder) that has
    files with these names. Empty: there is no tokenizer in an older format, either."""
    older = next((name for name in LEGACY_TOKENIZER_FILES if name in files), "")
    if not older:
        return ""
    if (folder / older).is_file() and re.match(rb"[\w+/]+=* \d+\s", (folder / older).read_bytes()[:99]):
        return (
            f"its {older} is that of Meta's own download, which lacks the special tokens: get that of Llama 3.1 by "
            f"`{LAUNCHER} assets` (other versions: with --model), and name outputs/assets/Llama-3.1-8B"
        )
    return (
        f"it only has {older}, an older format. Where transformers, sentencepiece and tiktoken are installed, this "
        f"makes a tokenizer.json: python -c 'from transformers import AutoTokenizer as T; "
        f'T.from_pretrained("{model}").save_pretrained("{folder}")\''
    )


def is_same_tokenizer(one: Path, other: Path) -> bool:
    """Whether two files ``tokenizer.json`` make the same tokens.

    transformers writes such a file anew, with merges in another form, and adds how the last batch was cut and filled
    up.
    """
    if filecmp.cmp(one, other, shallow=False):
        return True
    try:
        contents = [json.loads(path.read_text(encoding="utf-8")) for path in (one, other)]
        parts = [{name: part for name, part in each.items() if name not in IGNORED_TOKENIZER_KEYS} for each in contents]
        for part in parts:
            merges = [" ".join(pair) if isinstance(pair, list) else pair for pair in part["model"].get("merges") or ()]
            # Dropout is off here, see `launcher.data.assets.token_writer`.
            part["model"] |= {"merges": merges, "dropout": None}
    except (ValueError, AttributeError, KeyError, TypeError):
        return False
    return parts[0] == parts[1]
