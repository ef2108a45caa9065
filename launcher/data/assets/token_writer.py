"""From documents to a token file. Its format is described in `launcher/data/tokens.py`."""

from __future__ import annotations

import json
import os
import re
from array import array
from collections.abc import Iterable, Iterator
from itertools import accumulate
from pathlib import Path

from launcher.checkpoints.hf_model import parse_hub_repo_id
from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.data.assets import file_types
from launcher.data.assets.documents import Chunk
from launcher.data.tokens import HEADER, MAGIC, tokenizer_conversion_hint

#: What tokenizers usually call the end of a text, for those that do not say it.
COMMON_EOS_TOKENS = ("<|end_of_text|>", "<|endoftext|>", "</s>", "<eos>", "<|end|>", "[EOS]")
#: Characters that are tokenized at once.
BATCH_CHARS = 1 << 20
#: Most tokens of a document: the index has 4 bytes for its length.
MAX_DOCUMENT_TOKENS = (1 << 31) - 1
#: With fewer numbers of tokens, each takes 2 bytes, as Megatron-LM chooses.
UINT16_VOCAB_LIMIT = 65_500


class DocumentEncoder:
    """A tokenizer, for texts that a model is to learn."""

    def __init__(self, folder: Path, *, parse_special_tokens: bool = False, end_token: str | None = None) -> None:
        """
        Args:
            folder: of the tokenizer.
            special: take special tokens that stand in a text for such. Else they are text.
            end: token after each document; None: the one that the tokenizer names.

        Raises:
            UsageError: the tokenizer cannot be used, or does not say where a document ends.
        """
        from tokenizers import Tokenizer

        path = folder / "tokenizer.json"
        if not path.is_file():
            files = [each.name for each in folder.glob("*")]
            model = parse_hub_repo_id(folder) or "meta-llama/Llama-3.1-8B"
            what = tokenizer_conversion_hint(files, folder, folder) or (
                f"run `{LAUNCHER} assets --model {model}` first, and set --tokenizer to its folder"
            )
            raise UsageError(f"no {path}: {what}")
        file_types.check_supported(path)
        try:
            self._tokenizer = Tokenizer.from_file(str(path))
        except Exception as error:  # the library has no other class for it
            raise UsageError(f"{path} is no tokenizer ({error}): get it again") from None

        # A tokenizer is saved with what was set for its last batch, and would do it to each text.
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        if hasattr(self._tokenizer.model, "dropout"):  # it would write each text in another way each time
            self._tokenizer.model.dropout = None

        self._parse_special_tokens = parse_special_tokens
        self.special_tokens = frozenset(self._special_names() if parse_special_tokens else ())
        """Special tokens that are such where they stand in a text."""
        self.bos_ids, self.eos_ids = self._resolve_boundary_ids(folder, end_token)
        self._tokenizer.encode_special_tokens = not parse_special_tokens
        self._special_split_pattern = None if parse_special_tokens else self._build_special_split_pattern()
        self._adds_prefix_space = self._encode_short("one two") == self._encode_short("one") + self._encode_short("two")
        self.vocab_size = max(self._tokenizer.get_vocab().values(), default=0) + 1
        """Numbers of tokens that it may use."""

    def encode(self, pieces: Iterable[Chunk]) -> Iterator[tuple[list[int], bool]]:
        """The tokens of each piece, and whether a document ends with them."""
        for batch in _batches(self._with_boundaries(pieces)):
            texts = [text for text, _, _ in batch]
            try:
                encodings = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
            except Exception as error:
                raise KitError(f"the tokenizer cannot write this text ({error}): choose another one") from None

            for (_, begins, ends), encoding in zip(batch, encodings, strict=True):
                tokens = encoding.ids
                if begins and not (self._parse_special_tokens and tokens[: len(self.bos_ids)] == self.bos_ids):
                    tokens = self.bos_ids + tokens
                if ends and not (self._parse_special_tokens and tokens[-len(self.eos_ids) :] == self.eos_ids):
                    tokens = tokens + self.eos_ids
                yield tokens, ends

    def _with_boundaries(self, pieces: Iterable[Chunk]) -> Iterator[tuple[str, bool, bool]]:
        """Each piece with whether it begins a document, and whether it ends one."""
        begins = True
        for piece, ends in pieces:
            parts = [piece] if self._special_split_pattern is None else self._special_split_pattern.split(piece)
            for number, part in enumerate(parts, 1):
                # Some tokenizers add a space before each text.
                text = part.removeprefix(" ") if self._adds_prefix_space and not begins else part
                is_last = ends and number == len(parts)
                yield text, begins, is_last
                begins = is_last

    def _encode_short(self, text: str, *, added: bool = False) -> list[int]:
        """Tokens of a short text in English; none if the tokenizer does not know its letters."""
        try:
            return list(self._tokenizer.encode(text, add_special_tokens=added).ids)
        except Exception:  # the library has no other class for it
            return []

    def _build_special_split_pattern(self) -> re.Pattern[str] | None:
        """Where to cut texts so that a special token in them stays text. Most tokenizers can do without."""
        added = self._tokenizer.get_added_tokens_decoder().items()
        names = [
            token.content for number, token in added if token.special and number in self._encode_short(token.content)
        ]
        places = [f"(?<={re.escape(name[0])})(?={re.escape(name[1:])})" for name in names if len(name) > 1]
        return re.compile("|".join(places)) if places else None

    # -- between documents ---------------------------------------------------------------------

    def _resolve_boundary_ids(self, folder: Path, end: str | None) -> tuple[list[int], list[int]]:
        """Tokens before and after each document: those that torchtitan adds."""
        text = self._encode_short("a")
        whole = self._encode_short("a", added=True)
        start = next((n for n in range(len(whole)) if whole[n : n + len(text)] == text), len(whole))
        before = whole[:start]
        after = whole[start + len(text) :]

        named = read_boundary_token_names(folder)
        known = {role: name for role, name in named.items() if self._tokenizer.token_to_id(name) is not None}
        first = self._register_special(known.get("bos_token"))
        last = self._register_special(known.get("eos_token")) if end is None else self._user_eos_ids(end)
        if end is None and not last and ("eos_token" in named or not (before or after or first)):
            last = self._guess_eos_ids(folder)
        ends = list(dict.fromkeys([*after, *last]))
        # One token may be named for both, as in GPT-2 and SmolLM2, which have learnt it once between two texts.
        begins = [number for number in dict.fromkeys([*first, *before]) if number not in ends]
        return begins, ends

    def _register_special(self, name: str | None) -> list[int]:
        """The number of a token, which is a special one from now on."""
        if name is None:
            return []
        self._tokenizer.add_special_tokens([name])
        return [int(self._tokenizer.token_to_id(name) or 0)]

    def _user_eos_ids(self, name: str) -> list[int]:
        """The token that the user names; none if that is empty."""
        number = self._tokenizer.token_to_id(name) if name else None
        if name and number is None:
            raise UsageError(f"--end-token {name!r} is no token of the tokenizer")
        return [] if number is None else [number]

    def _special_names(self) -> list[str]:
        return [token.content for token in self._tokenizer.get_added_tokens_decoder().values() if token.special]

    def _guess_eos_ids(self, folder: Path) -> list[int]:
        """The end of a text, by its usual name."""
        specials = self._special_names()
        ends = [name for name in COMMON_EOS_TOKENS if name in specials]
        if len(ends) != 1:
            known = f"It has {', '.join(specials[:5])}" if specials else "`--end-token ''` puts nothing there"
            raise UsageError(
                f"{folder} does not say which token stands between two texts: name one with --end-token. {known}"
            )
        return self._register_special(ends[0])


def read_boundary_token_names(folder: Path) -> dict[str, str]:
    """Names of special tokens, by their role: ``bos_token`` begins a text, and ``eos_token`` ends it."""
    by_role: dict[str, str] = {}
    for name in ("special_tokens_map.json", "tokenizer_config.json"):  # torchtitan reads the latter only
        path = folder / name
        try:
            settings = json.loads(path.read_text(encoding="utf-8-sig")) if path.is_file() else {}
            for role in ("bos_token", "eos_token"):
                token = settings.get(role)
                if token is not None:
                    by_role[role] = str(token["content"] if isinstance(token, dict) else token)
        except (OSError, ValueError, AttributeError, KeyError) as error:
            raise UsageError(f"{path} cannot be read ({error}): get the tokenizer again") from None
    return by_role


# -- token files -------------------------------------------------------------------------------


class TokenFileWriter:
    """NAME.bin and NAME.idx while they are written. They are whole when `close` returns."""

    def __init__(self, name: Path, encoder: DocumentEncoder) -> None:
        self._path_prefix = name
        self._encoder = encoder
        self._dtype_code, self._array_typecode = (8, "H") if encoder.vocab_size < UINT16_VOCAB_LIMIT else (4, "i")
        self._lengths = array("i")
        self.max_token_id = 0
        """The highest number of a token."""

    def write(self, pieces: Iterable[Chunk]) -> int:
        """Write the tokens of all documents; returns their number."""
        length = 0
        with open(f"{self._path_prefix}.bin", "wb") as file:
            for tokens, ends in self._encoder.encode(pieces):
                file.write(array(self._array_typecode, tokens))
                self.max_token_id = max(self.max_token_id, max(tokens, default=0))

                if length + len(tokens) > MAX_DOCUMENT_TOKENS:
                    self._lengths.append(length)
                    length = 0
                length += len(tokens)
                if ends and length:
                    self._lengths.append(length)
                    length = 0

            file.flush()
            os.fsync(file.fileno())
        return sum(self._lengths)

    def close(self) -> None:
        """Write the index, which makes the tokens a token file."""
        count = len(self._lengths)
        size = array(self._array_typecode).itemsize
        with open(f"{self._path_prefix}.idx.part", "wb") as file:
            file.write(HEADER.pack(MAGIC, 1, self._dtype_code, count, count + 1))
            file.write(self._lengths)
            file.write(array("q", (size * start for start in accumulate(self._lengths[:-1], initial=0))))
            file.write(array("q", range(count + 1)))
        os.replace(f"{self._path_prefix}.idx.part", f"{self._path_prefix}.idx")


def _batches(pieces: Iterable[tuple[str, bool, bool]]) -> Iterator[list[tuple[str, bool, bool]]]:
    """Pieces that are tokenized at once."""
    batch: list[tuple[str, bool, bool]] = []
    size = 0
    for piece in pieces:
        if batch and size + len(piece[0]) > BATCH_CHARS:
            yield batch
            batch = []
            size = 0
        batch.append(piece)
        size += len(piece[0]) + 100  # an empty one takes memory, too
    if batch:
        yield batch
