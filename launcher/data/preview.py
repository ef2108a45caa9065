"""Preview a dataset by decoding its tokens, so that users can spot import problems before training."""

from __future__ import annotations

import itertools
import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from launcher.common.errors import UsageError
from launcher.data import document_index, overlap
from launcher.data.tokens import boundary_tokens

if TYPE_CHECKING:
    from tokenizers import Tokenizer

#: Number of documents shown.
PREVIEW_DOCUMENTS = 3
#: Number of characters shown per document.
PREVIEW_CHARS = 160
#: Enough tokens to produce `PREVIEW_CHARS` characters in almost any language.
PREVIEW_TOKENS = 2 * PREVIEW_CHARS

#: Visible symbols for control characters.
CONTROL_CHAR_SYMBOLS = {number: 0x2400 + number for number in range(32)} | {ord("\n"): "↵", ord("\t"): "⇥", 0x7F: "␡"}
LEGEND = "(↵ is a newline, ⇥ is a tab, and « » encloses special tokens.)"
#: Matches a literal two-character escape for a newline or a tab.
ESCAPE_PATTERN = re.compile(r"\\[nt]")
ESCAPES_HINT = (
    r"(\n and \t are literal two-character sequences. To convert them to newlines and tabs, import with --unescape.)"
)
#: Matches the start of a record, or a list of records, that was serialized into the document text.
RECORD_PATTERN = re.compile(r"""(«[^»]*»)?\s*\[?\s*\{['"]\w+['"]: """)
RECORDS_HINT = (
    "(These documents are serialized records, including their syntax. To train on one nested field, specify "
    "--field NAME.PART, as in messages.content.)"
)
#: Text features that some tokenizers lose, with an example of each.
ROUND_TRIP_EXAMPLES = {
    "capital letters": "The River",
    "newlines": "one\ntwo",
    "tabs": "one\ttwo",
    "repeated spaces": "one  two",
    "accents": "caf\N{LATIN SMALL LETTER E WITH ACUTE}",
    "non-Latin scripts": "река, 北京",
}


def find_dataset(name: str, assets: Path) -> Path | None:
    candidates = (assets / name, Path(name)) if name else ()
    return next((folder for folder in candidates if any(folder.glob("*.idx"))), None)


def preview_lines(folder: Path) -> Iterator[str]:
    """Yield a dataset's size, a few decoded documents and any warnings."""
    indexes = document_index.load_indexes(str(folder))
    yield f"{folder.name} has {_describe_size(indexes)}. The model reads:"
    decoder = TokenDecoder(folder / "tokenizer", folder)
    shown = [
        _preview_document(decoder, index, number)
        for index, number in document_index.sample_evenly(indexes, PREVIEW_DOCUMENTS)
    ]
    yield from (f"    {text}" for text in shown)
    yield f"    {LEGEND}"
    if any(map(ESCAPE_PATTERN.search, shown)):
        yield f"    {ESCAPES_HINT}"
    if all(map(RECORD_PATTERN.match, shown)):
        yield f"    {RECORDS_HINT}"
    yield from _describe_duplicates(indexes)
    if warning := decoder.round_trip_warning():
        yield warning


# -- Decoding ----------------------------------------------------------------------------------


class TokenDecoder:
    """Decodes a dataset's tokens to text for display, and checks whether its tokenizer preserves text."""

    def __init__(self, tokenizer: Path, data: str | Path) -> None:
        """Load the tokenizer's folder, and the boundary tokens of the dataset in ``data``."""
        from tokenizers import Tokenizer

        path = tokenizer / "tokenizer.json"
        try:
            self._tokenizer: Tokenizer = Tokenizer.from_file(str(path))
        except Exception as error:  # The tokenizers library raises plain Exception.
            raise UsageError(f"cannot read {path} ({error}); copy the tokenizer used for {data} there") from None
        self._tokenizer.no_truncation()  # A saved tokenizer keeps the settings of its last batch.
        self._tokenizer.no_padding()
        added = self._tokenizer.get_added_tokens_decoder().items()
        self._special_ids = {number for number, token in added if token.special}
        self._special_ids.update(*(boundary_tokens(str(data)) or ()))

    def decode(self, tokens: Sequence[int]) -> str:
        return self._tokenizer.decode(tokens, skip_special_tokens=False)

    def format_line(self, tokens: Iterable[int]) -> str:
        """Decode tokens to one line, marking control characters and special tokens."""
        parts = []
        for is_special, group in itertools.groupby(tokens, self._special_ids.__contains__):
            numbers = list(group)
            if is_special:
                parts.append(f"«{''.join(self._tokenizer.id_to_token(number) or '?' for number in numbers)}»")
            else:
                parts.append(self.decode(numbers).translate(CONTROL_CHAR_SYMBOLS))
        return "".join(parts)

    def format_prefix(self, tokens: Sequence[int]) -> str:
        # Truncating the tokens may split a multi-byte character.
        return self.format_line(tokens[:PREVIEW_TOKENS])[:PREVIEW_CHARS].rstrip("\N{REPLACEMENT CHARACTER}")

    def round_trip_warning(self) -> str:
        lost = [name for name, example in ROUND_TRIP_EXAMPLES.items() if not self._round_trips(example)]
        if not lost:
            return ""
        return (
            f"the tokenizer does not preserve {', '.join(lost)}; if your data needs them, choose another one with "
            "--tokenizer"
        )

    def _round_trips(self, text: str) -> bool:
        tokens = self._tokenizer.encode(text, add_special_tokens=False).ids
        decoded = self.decode(tokens).removeprefix(" ")  # Some tokenizers add a leading space.
        return unicodedata.normalize("NFC", decoded) == text


def _preview_document(decoder: TokenDecoder, index: document_index.DocumentIndex, number: int) -> str:
    (length,) = index.read_lengths(number, 1).tolist()
    start = index.token_offset(number)
    tokens = index.read_tokens(start, min(length, PREVIEW_TOKENS)).tolist()
    line = decoder.format_line(tokens)
    if length <= PREVIEW_TOKENS and len(line) <= PREVIEW_CHARS:
        return line
    last_token = decoder.format_line(index.read_tokens(start + length - 1, 1).tolist())
    return f"{decoder.format_prefix(tokens)}…{last_token if last_token.startswith('«') else ''}"


def _describe_size(indexes: Sequence[document_index.DocumentIndex]) -> str:
    count = sum(index.num_documents for index in indexes)
    total = sum(index.file.length for index in indexes)
    if count == 1:
        return f"1 document of {total:,} tokens"

    return f"{count:,} documents with {total:,} tokens, {round(total / count):,} each on average"


def _describe_duplicates(indexes: Sequence[document_index.DocumentIndex]) -> Iterator[str]:
    if identical := list(overlap.identical_files(indexes)):
        first, second = identical[0]
        others = f" {len(identical) - 1:,} other files are also duplicates." if len(identical) > 1 else ""
        yield (
            f"{second.stem} has the same text as {first.stem}, so the model reads it twice.{others} To remove "
            "duplicates, import only the other files with --replace"
        )
        return
    duplicates = overlap.find_duplicates(indexes)
    if duplicates.is_significant:
        files = " and ".join(dict.fromkeys(path.stem for path in duplicates.example))
        yield (
            f"of {duplicates.num_checked:,} sampled documents, {duplicates.num_matches:,} occur more than once (for "
            f"example, in {files}), so the model reads them more often than the others"
        )
