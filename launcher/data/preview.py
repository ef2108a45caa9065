"""Shows what a model reads: texts as they come back from their tokens. Whatever is wrong with a text, a person sees it
there."""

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

#: Texts of a dataset that are shown.
PREVIEW_DOCUMENTS = 3
#: Characters that are shown of each.
PREVIEW_CHARS = 160
#: Tokens that have as many characters, in nearly all languages.
PREVIEW_TOKENS = 2 * PREVIEW_CHARS

#: Signs for characters that cannot be seen.
CONTROL_CHAR_SYMBOLS = {number: 0x2400 + number for number in range(32)} | {ord("\n"): "↵", ord("\t"): "⇥", 0x7F: "␡"}
LEGEND = "(↵ is a line end, ⇥ a tab, and « » has tokens that are no text.)"
#: What looks like a line end or a tab, and is two characters.
ESCAPE_PATTERN = re.compile(r"\\[nt]")
ESCAPES_HINT = (
    r"(\n and \t are two characters each. If they should be line ends and tabs, import the text with --unescape.)"
)
#: How a record begins that a program has written as a text, or a list of them.
RECORD_PATTERN = re.compile(r"""(«[^»]*»)?\s*\[?\s*\{['"]\w+['"]: """)
RECORDS_HINT = (
    "(These texts are records, with all their signs. If the model should read one field of them, name it, too: "
    "--field NAME.PART, as in messages.content.)"
)
#: What some tokenizers cannot write, with an example of each.
ROUND_TRIP_EXAMPLES = {
    "capital letters": "The River",
    "line ends": "one\ntwo",
    "tabs": "one\ttwo",
    "several spaces": "one  two",
    "accents": "caf\N{LATIN SMALL LETTER E WITH ACUTE}",
    "all alphabets": "река, 北京",
}


def find_dataset(name: str, assets: Path) -> Path | None:
    """The folder with the token files of a dataset, which is named as in ``training.dataset``, or by its path."""
    places = (assets / name, Path(name)) if name else ()
    return next((place for place in places if any(place.glob("*.idx"))), None)


def preview_lines(folder: Path) -> Iterator[str]:
    """What a person should see of a dataset: how many texts it has, the beginning of some, and what its tokenizer has
    lost. Raises ValueError if there are no token files."""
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


# -- texts -------------------------------------------------------------------------------------


class TokenDecoder:
    """Makes texts of tokens again."""

    def __init__(self, tokenizer: Path, data: str | Path) -> None:
        """``tokenizer`` is the folder of the tokenizer, and ``data`` the one with the tokens."""
        from tokenizers import Tokenizer

        path = tokenizer / "tokenizer.json"
        try:
            self._tokenizer: Tokenizer = Tokenizer.from_file(str(path))
        except Exception as error:  # the library has no other class for it
            raise UsageError(f"{path} cannot be read ({error}): put the tokenizer of {data} there") from None
        self._tokenizer.no_truncation()  # a tokenizer is saved with what was set for its last batch
        self._tokenizer.no_padding()
        added = self._tokenizer.get_added_tokens_decoder().items()
        self._special_ids = {number for number, token in added if token.special}
        self._special_ids.update(*(boundary_tokens(str(data)) or ()))

    def decode(self, tokens: Sequence[int]) -> str:
        """The text as it is."""
        return self._tokenizer.decode(tokens, skip_special_tokens=False)

    def format_line(self, tokens: Iterable[int]) -> str:
        """The text on one line, in which one can see what cannot be seen, and which tokens are no text."""
        parts = []
        for is_special, group in itertools.groupby(tokens, self._special_ids.__contains__):
            numbers = list(group)
            if is_special:
                parts.append(f"«{''.join(self._tokenizer.id_to_token(number) or '?' for number in numbers)}»")
            else:
                parts.append(self.decode(numbers).translate(CONTROL_CHAR_SYMBOLS))
        return "".join(parts)

    def format_prefix(self, tokens: Sequence[int]) -> str:
        """The first characters of that."""
        return self.format_line(tokens[:PREVIEW_TOKENS])[:PREVIEW_CHARS].rstrip(
            "\N{REPLACEMENT CHARACTER}"
        )  # half of a character

    def round_trip_warning(self) -> str:
        """What a text loses with this tokenizer; empty if it keeps all."""
        lost = [name for name, example in ROUND_TRIP_EXAMPLES.items() if not self._round_trips(example)]
        if not lost:
            return ""
        return (
            f"the tokenizer does not keep {', '.join(lost)}: if the texts need them, choose another one with "
            "--tokenizer"
        )

    def _round_trips(self, text: str) -> bool:
        tokens = self._tokenizer.encode(text, add_special_tokens=False).ids
        again = self.decode(tokens).removeprefix(" ")  # some tokenizers begin each text with a space
        return unicodedata.normalize("NFC", again) == text


def _preview_document(decoder: TokenDecoder, index: document_index.DocumentIndex, number: int) -> str:
    """The beginning of a text, and the token that ends it."""
    (length,) = index.read_lengths(number, 1).tolist()
    start = index.token_offset(number)
    tokens = index.read_tokens(start, min(length, PREVIEW_TOKENS)).tolist()
    whole = decoder.format_line(tokens)
    if length <= PREVIEW_TOKENS and len(whole) <= PREVIEW_CHARS:
        return whole
    last = decoder.format_line(index.read_tokens(start + length - 1, 1).tolist())
    return f"{decoder.format_prefix(tokens)}…{last if last.startswith('«') else ''}"


def _describe_size(indexes: Sequence[document_index.DocumentIndex]) -> str:
    """How many texts there are, and how long they are."""
    count = sum(index.num_documents for index in indexes)
    total = sum(index.file.length for index in indexes)
    if count == 1:
        return f"1 text of {total:,} tokens"

    return f"{count:,} texts with {total:,} tokens, {round(total / count):,} each on average"


def _describe_duplicates(indexes: Sequence[document_index.DocumentIndex]) -> Iterator[str]:
    """What a person is told of texts that are there more than once."""
    if same := [*overlap.identical_files(indexes)]:
        first, second = same[0]
        others = f" The same is true of {len(same) - 1:,} other files." if len(same) > 1 else ""
        yield (
            f"{second.stem} has the same text as {first.stem}, and the model reads it twice.{others} To leave files "
            "out, name only the others, with --replace"
        )
        return
    seen = overlap.find_duplicates(indexes)
    if seen.is_significant:
        yield (
            f"of {seen.num_checked:,} texts that were compared, {seen.num_matches:,} are there more than once, such as one of "
            f"{seen.example[0].stem} in {seen.example[1].stem}: the model reads them more often than the others"
        )
