"""Makes a tokenizer from texts: byte-level BPE, as GPT-2 has it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from launcher.common.errors import KitError, UsageError
from launcher.common.files import read_json, write_atomic
from launcher.common.system import Echo
from launcher.data.assets.convert import raise_file_errors
from launcher.data.assets.documents import ReadOptions
from launcher.data.assets.publish import has_tokens
from launcher.data.assets.text_folder import document_reader
from launcher.data.assets.token_writer import DocumentEncoder
from launcher.data.assets.workers import worker_pool

#: Begin and end of a text.
SPECIAL_TOKENS = ("<|begin|>", "<|end|>")
#: All bytes have a token, so that any text can be written.
MIN_VOCAB_SIZE = 256 + len(SPECIAL_TOKENS)
#: Characters of which a new tokenizer is made: more would hardly change it.
MAX_TRAINING_CHARS = 1 << 30
#: Most bytes of different words in them: with many cores, the trainer needs 180 times their memory. English has fewer.
#: Without spaces, as in Chinese, nearly each part of a sentence is another word.
MAX_UNIQUE_WORD_BYTES = 50_000_000
#: What the trainer takes for a word, besides signs, which are nearly always the same.
WORD_PATTERN = re.compile(r"[^\W\d_]+|\d+")


def train_tokenizer(texts: Iterable[str], size: int, folder: Path) -> int:
    """Make a tokenizer of at most ``size`` tokens in ``folder``; returns how many it has."""
    from tokenizers import ByteLevelBPETokenizer
    from tokenizers.processors import TemplateProcessing

    made = ByteLevelBPETokenizer()
    made.train_from_iterator(texts, size, show_progress=False, special_tokens=list(SPECIAL_TOKENS))
    # The model has learnt that each text begins with this token, so a prompt must, too.
    begin = SPECIAL_TOKENS[0]
    made.post_processor = TemplateProcessing(f"{begin} $A", f"{begin} $A $B", [(begin, made.token_to_id(begin))])
    folder.mkdir(parents=True, exist_ok=True)
    roles = {"bos_token": begin, "eos_token": SPECIAL_TOKENS[1], "add_bos_token": True}  # Ollama needs the last one
    (folder / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "PreTrainedTokenizerFast", **roles}))
    (folder / "tokenizer.json").write_text(made.to_str())
    return int(made.get_vocab_size())


def ensure_tokenizer(folder: Path, files: Sequence[Path], size: int, reading: ReadOptions, echo: Echo) -> Path:
    """Make a tokenizer from the texts, for the token files in ``folder``, unless it is there; returns its folder."""
    place = folder / "tokenizer"
    mark = place / "made-here.json"
    if (read_json(mark) or {}).get("size") == size:
        if (count := DocumentEncoder(place).vocab_size) < size:
            echo(
                f"{place} is kept. It has {count:,} tokens and not {size:,}, because it was made from too little text: "
                "another --name makes a new one"
            )
        return place
    if has_tokens(folder):
        raise UsageError(f"{folder} has tokens of another tokenizer: choose another --name, or delete it")

    echo(f"a tokenizer of {size:,} tokens is made from the text")
    with worker_pool(1) as pool:
        count = pool.submit(train_on_files, files, size, reading, place).result()
    if count < size:
        echo(f"it has {count:,} tokens: there is not enough text for more")
    write_atomic(mark, json.dumps({"size": size}))
    return place


def train_on_files(files: Sequence[Path], size: int, reading: ReadOptions, place: Path) -> int:
    """Make a tokenizer of the beginnings of the files, all as long; returns the number of its tokens."""
    share = MAX_TRAINING_CHARS // len(files)
    while full := chars_until_word_limit(read_prefixes(files, reading, share)):
        share = full * 3 // 4 // len(files)  # other parts may have more words
    return train_tokenizer(read_prefixes(files, reading, share), size, place)


def read_prefixes(files: Sequence[Path], reading: ReadOptions, share: int) -> Iterator[str]:
    """The first ``share`` characters of each file."""
    bad = []
    for file in files:
        left = share
        try:
            for piece, _ in document_reader(file, reading).chunks():
                yield piece[:left]
                left -= len(piece)
                if left <= 0:
                    break
        except KitError as error:
            bad.append(error)
    raise_file_errors(bad, len(files))


def chars_until_word_limit(texts: Iterable[str]) -> int:
    """Number of characters after which there are too many different words. 0: there are not."""
    known: set[str] = set()
    read = size = 0
    for text in texts:
        new = set(WORD_PATTERN.findall(text)) - known
        known |= new
        read += len(text)
        size += len("".join(new).encode())
        if size > MAX_UNIQUE_WORD_BYTES:
            return read
    return 0
