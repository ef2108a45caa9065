"""The documents of a file, whatever its format.

A record without a text is left out and counted, so that one odd line does not end a long import.
"""

from __future__ import annotations

import io
import itertools
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from launcher.common.errors import KitError, UsageError
from launcher.data.assets import records, separators
from launcher.data.assets.csv_rows import detect_layout, read_csv_records
from launcher.data.assets.escapes import unescape_stream
from launcher.data.assets.file_types import open_decompressed, stem_and_format
from launcher.data.assets.records import MissingText, Record
from launcher.data.assets.text_decoding import BLOCK_CHARS, TextFileReader
from launcher.data.assets.unsupported import TABLE_MAGIC

#: A part of a document, and whether the document ends with it. Long documents are cut, because a tokenizer needs 150
#: times the memory of its text.
Chunk = tuple[str, bool]
#: Most characters of a piece.
MAX_CHUNK_CHARS = 1 << 16
#: Where most tokenizers cut, too: before a space between two words, or else before any sign between them.
SPLIT_PATTERNS = (re.compile(r"(?<=\w)(?= \w)"), re.compile(r"(?<=\w)(?=\W\w)"))
#: Characters at the end of a piece in which such a place is looked for.
SPLIT_SEARCH_CHARS = 5_000

#: So many records without a text, before the first one with a text, are enough to refuse a file.
MAX_LEADING_BAD_RECORDS = 1000
#: Lines that show whether a text is a table.
CSV_DETECTION_LINES = 40
#: How a file of JSON objects begins, if its name does not say what it is.
JSON_START_PATTERN = re.compile(r"""\s*(\[\s*)?\{\s*["']""")


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOptions:
    """How the texts of a user are to be read."""

    field: str = "text"
    extra_fields: tuple[str, ...] = ()
    """Further fields. Their texts follow, each after an empty line."""
    encoding: str = ""
    """Of files without a byte-order mark. Empty: UTF-8."""
    separator: str = ""
    """What stands between two texts. Empty: each file of plain text, and each record, is one text."""
    parse_special_tokens: bool = False
    """Whether special tokens that stand in a text are such. Else they are text."""
    unescape: bool = False
    """Whether the texts have escapes in them that are meant as characters, as `launcher.data.assets.escapes` says."""
    end_token: str | None = None
    """Token after each text. None: the one that the tokenizer names."""


DEFAULT_READ_OPTIONS = ReadOptions()
#: What databases, spreadsheets and programs write where a text is missing.
NULL_TEXT_PATTERN = re.compile(r"\s*(?:nan|NaN|NaT|None|null|NULL|undefined|<NA>|#N/A|\\N)\s*")


class DocumentReader:
    """The documents of one file, and what was odd in it."""

    def __init__(self, path: Path, reading: ReadOptions = DEFAULT_READ_OPTIONS, meant: Collection[str] = ()) -> None:
        """Special tokens that are ``meant`` are taken for such where they stand in a text."""
        self._path = path
        self._options = reading
        self._special_tokens = meant
        self._reader = TextFileReader(path, reading.encoding)
        self._text_sample = io.StringIO()
        """Of all documents together."""
        self._has_records = False
        """Whether it is no plain text."""
        self._num_documents = 0
        """Documents."""
        self._num_skipped = 0
        """Records without a text."""
        self._num_malformed = 0
        """Records without a text that do not just have no value there."""
        self._first_problem = ""
        """Where the first record without a text is, and what it has instead."""
        self._unseen_fields = {reading.field, *reading.extra_fields} if reading.extra_fields else set()
        """Fields of which no record has had a text."""

    def chunks(self) -> Iterator[Chunk]:
        """The documents, cut into pieces. Raises KitError if the file is damaged, or has no such texts."""
        kind = self._detect_format()
        self._has_records = kind != "text"
        documents = self._plain_text()
        if self._has_records:
            documents = self._skip_empty_records("row" if kind == "table" else "line", self._records(kind))
        if separator := self._options.separator:
            parts = (part for whole in documents for part in split_documents(whole, separator) if part)
            documents = self._skip_empty_records("text", enumerate(parts, 1))

        try:
            for document in documents:
                self._num_documents += 1
                for piece in split_chunks(unescape_stream(document) if self._options.unescape else document):
                    if self._text_sample.tell() < separators.SAMPLE_CHARS:
                        self._text_sample.write(piece[0])
                    yield piece
        except KitError:
            self._reader.check_error_rate()  # a wrong encoding may be the reason
            raise
        self._reader.check_error_rate()
        if self._num_malformed > self._num_documents:
            raise UsageError(f"{self._path}: {self._first_problem}")

    def warnings(self) -> Iterator[str]:
        """What a person should know, once all is read."""
        yield from self.data_loss_warnings()
        are_lines = not self._has_records and self._path.suffix.lower() != ".md"  # where such lines are markup
        if note := separators.separator_warning(
            self._text_sample.getvalue(), self._special_tokens, is_plain_text=are_lines
        ):
            yield f"{self._path}: {note}"

    def data_loss_warnings(self) -> Iterator[str]:
        """What was left out or replaced, or may be."""
        if self._num_skipped:
            total = self._num_documents + self._num_skipped
            yield f"{self._path}: left out {self._num_skipped:,} of {total:,} records. The first: {self._first_problem}"
        if self._has_records and self._unseen_fields:
            yield f"{self._path}: no record has a text in {', '.join(sorted(self._unseen_fields))}"
        if count := self._reader.num_replaced:
            yield (
                f"{self._path}: {count:,} damaged characters, the first in line {self._reader.first_replaced_line:,}, "
                "are now \N{REPLACEMENT CHARACTER}"
            )

    def _detect_format(self) -> str:
        with open_decompressed(self._path) as file:
            start = file.peek()
        if TABLE_MAGIC.match(start):
            return "table"
        kind = stem_and_format(self._path.name)[1]
        return kind if kind not in ("text", "") else self._guess_format(is_named=kind == "text")

    def _guess_format(self, *, is_named: bool) -> str:
        """What a file is that may be plain text. ``is_named``: its name says that it is. People also call lists of
        records `.txt`."""
        beginning = self._reader.peek()
        fields = (self._options.field, *self._options.extra_fields)
        names = "|".join(re.escape(field.partition(".")[0]) for field in fields)
        if JSON_START_PATTERN.match(beginning) and (not is_named or re.search(rf"""["'](?:{names})["']""", beginning)):
            return "json"
        lines = "".join(itertools.islice(io.StringIO(beginning), CSV_DETECTION_LINES))
        if any(table.is_plausible for field in fields if (table := detect_layout(lines, field))):
            return "csv"
        return "text"

    def _plain_text(self) -> Iterator[Iterable[str]]:
        """A file of plain text is one document."""
        blocks = self._reader.blocks()
        if first := next(blocks, ""):
            yield itertools.chain([first], blocks)

    def _skip_empty_records(self, unit: str, found: Iterable[Record]) -> Iterator[Iterable[str]]:
        """Records that have a text. The others are counted."""
        for number, text in found:
            if isinstance(text, str):
                # Line ends as of plain text. NULs fill up cells of a fixed length.
                text = text.replace("\r\n", "\n").replace("\r", "\n").rstrip("\0")
                if not text or text.isspace():
                    text = MissingText("has an empty text", is_null=True)
                elif NULL_TEXT_PATTERN.fullmatch(text):
                    text = MissingText(
                        f"has only {text.strip()}, as programs write it where there is no text", is_null=True
                    )
            if isinstance(text, MissingText):
                self._record_skipped(unit, number, text)
            else:
                yield split_blocks(text)

    def _records(self, kind: str) -> Iterator[Record]:
        """The records with their texts. Each field is read by itself: then a file may lack one of them."""
        if not self._options.extra_fields:
            yield from self._read_field(kind, self._options.field, self._reader)
            return

        readers: dict[str, Iterator[Record]] = {}
        refusals = []
        for field in (self._options.field, *self._options.extra_fields):
            characters = TextFileReader(self._path, self._options.encoding) if readers else self._reader
            found = self._read_field(kind, field, characters)
            try:
                readers[field] = itertools.chain([*itertools.islice(found, 1)], found)
            except UsageError as error:  # a table without this column
                refusals.append(error)
        if not readers:
            raise refusals[0]

        for parts in itertools.zip_longest(*readers.values(), fillvalue=(0, MissingText("has no such field"))):
            if len(numbers := {number for number, _ in parts if number}) > 1:
                raise KitError(f"{self._path}: from line {min(numbers):,} on, its fields cannot be read together")
            contents = {field: text for field, (_, text) in zip(readers, parts, strict=True)}
            texts = {field: text.strip("\0") for field, text in contents.items() if isinstance(text, str)}
            given = {
                field: text for field, text in texts.items() if text.strip() and not NULL_TEXT_PATTERN.fullmatch(text)
            }
            self._unseen_fields -= given.keys()
            yield numbers.pop(), "\n\n".join(given.values()) or parts[0][1]

    def _read_field(self, kind: str, field: str, characters: TextFileReader) -> Iterator[Record]:
        if kind == "table":
            return records.read_table_records(self._path, field)
        return (records.read_json_records if kind == "json" else read_csv_records)(characters, self._path, field)

    def _record_skipped(self, unit: str, number: int, odd: MissingText) -> None:
        self._num_skipped += 1
        self._num_malformed += not odd.is_null
        if self._num_skipped == 1:
            self._first_problem = f"{unit} {number:,} {odd.reason}"
        if self._num_malformed == MAX_LEADING_BAD_RECORDS and not self._num_documents:
            raise UsageError(f"{self._path}: {self._first_problem}")


def split_documents(parts: Iterable[str], separator: str) -> Iterator[str]:
    """The documents of a text in which a separator stands between them. Both may begin in one part, and end in
    another."""
    document: list[str] = []
    rest = ""
    for part in parts:
        *ended, rest = (rest + part).split(separator)
        for text in ended:
            yield "".join([*document, text]).strip()
            document = []

        sure = max(0, len(rest) - len(separator) + 1)  # after that, a separator may begin
        document.append(rest[:sure])
        rest = rest[sure:]
    yield "".join([*document, rest]).strip()


def split_blocks(text: str) -> Iterator[str]:
    """A text as a file would give it. To cut a long one again and again would take long."""
    return (text[start : start + BLOCK_CHARS] for start in range(0, len(text), BLOCK_CHARS))


def split_chunks(parts: Iterable[str]) -> Iterator[Chunk]:
    """One document, which comes in parts, in pieces that can be tokenized one by one."""
    rest = ""
    for part in parts:
        rest += part
        while len(rest) > MAX_CHUNK_CHARS:
            end = find_split_point(rest)
            yield sanitize_text(rest[:end]), False
            rest = rest[end:]
    yield sanitize_text(rest), True


def find_split_point(text: str) -> int:
    """Where the first piece of a long text ends."""
    start = max(1, MAX_CHUNK_CHARS - SPLIT_SEARCH_CHARS)
    for places in SPLIT_PATTERNS:
        cuts = [match.start() for match in places.finditer(text, start, MAX_CHUNK_CHARS + 1)]
        if cuts:
            return cuts[-1]
    return MAX_CHUNK_CHARS


def sanitize_text(text: str) -> str:
    """The text without what JSON can name, and is no character: halves of surrogate pairs, and NUL."""
    text = text.replace("\0", "\N{REPLACEMENT CHARACTER}")
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode(errors="replace").decode()
    return text
