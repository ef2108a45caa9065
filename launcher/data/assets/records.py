"""The records of files with JSON, Parquet or Arrow: each with its number, and its text.

Libraries read JSON, too, but not as people have it. One broken line ends `datasets` and pyarrow, and so does a tab in a
string, or a line that is longer than their blocks.
"""

from __future__ import annotations

import ast
import contextlib
import io
import itertools
import json
import re
import reprlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher.common.errors import KitError, UsageError
from launcher.data.assets.file_types import open_decompressed
from launcher.data.assets.text_decoding import TextFileReader

#: What to do if there is no text where it was looked for.
FIELD_HINT = "Name the field that has the text: --field NAME"
#: Most characters of a record that a message shows.
MAX_EXCERPT_CHARS = 80
#: People write tabs and line ends into JSON strings as they are.
DECODER = json.JSONDecoder(strict=False)
#: What can stand between two JSON values of a file.
JSON_SEPARATOR_PATTERN = re.compile(r"[\s,\ufeff\x1e]*")


@dataclass(frozen=True, slots=True)
class MissingText:
    """A record without a text."""

    reason: str
    """What it has instead, after "line 7 "."""
    is_null: bool = False
    """Whether it is whole, and just has no value there."""


#: Its line or row, and its text.
Record = tuple[int, str | MissingText]


# -- fields ------------------------------------------------------------------------------------


def record_text(record: Any, field: str) -> str | MissingText:
    """The text of a record: a field of an object, or the record itself."""
    if isinstance(record, dict):
        text = record.get(field)
        if isinstance(text, str):  # nearly always
            return text
        try:
            return field_text(lookup_field(record, field), field)
        except (LookupError, TypeError):
            return MissingText(
                f'has no "{field}", but {format_field_names(field_paths(record), field) or "nothing"}. {FIELD_HINT}'
            )

    if isinstance(record, str) and (inner := decode_nested_json(record)):
        with contextlib.suppress(LookupError, TypeError):  # a text may also be about JSON
            return field_text(lookup_field(inner, field), field)
    text = join_parts(record)
    return MissingText(f"is no JSON object: {shorten(record)}") if text is None else text


def decode_nested_json(text: str) -> Any:
    """What a text holds that a program has written as JSON twice or more often; None if it is a text."""
    value: Any = text
    with contextlib.suppress(ValueError, RecursionError):
        while isinstance(value, str) and value[:MAX_EXCERPT_CHARS].lstrip().startswith(("{", "[", '"')):
            value = DECODER.decode(value)
    return None if isinstance(value, str) else value


def parse_python_literal(text: str) -> Any:
    """The list or record that a text shows as Python prints it. pandas writes these into CSV files. None: it shows
    none."""
    if text.lstrip().startswith(("{", "[")):
        with contextlib.suppress(ValueError, SyntaxError, RecursionError, MemoryError):
            # numpy prints no comma between two records or strings. A string stays as it is.
            gap = r"""('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")|(?<=[}'"])\s+(?=[{'"])"""
            source = re.sub(gap, lambda match: match[1] or ", ", text.strip())
            return _literal(ast.parse(source, mode="eval").body)
    return None


def _literal(node: ast.expr) -> Any:
    """A value in the source text of Python. None: it is no text, but for example a time, ``datetime.datetime(…)``."""
    if isinstance(node, ast.Dict):
        return {
            _literal(key): _literal(each) for key, each in zip(node.keys, node.values, strict=True) if key is not None
        }
    if isinstance(node, ast.List | ast.Tuple):
        return [*map(_literal, node.elts)]
    return ast.literal_eval(node) if isinstance(node, ast.Constant | ast.UnaryOp) else None


def cell_text(cell: str, field: str) -> str | MissingText:
    """The text of a cell of a CSV file. It may be a list of words or sentences, as programs print one."""
    if not (cell.startswith("[") and cell.endswith("]")):
        return cell
    content = decode_nested_json(cell) or parse_python_literal(cell)
    if content == []:
        return field_text(content, field)
    text = join_parts(content)
    return cell if text is None else text  # a text may also be about numbers


def lookup_field(record: Any, field: str) -> Any:
    """What stands in a field, or in a field of a field, such as ``data.text``. Of a list: a tuple with that of each
    entry."""
    if isinstance(record, str):  # a record that was written as a text. Or the text, where others have a record with it
        inner = decode_nested_json(record) or parse_python_literal(record)
        if inner is None and not record.lstrip().startswith(("{", "[")):
            return record
        record = inner
    if record is None:
        return None
    if isinstance(record, list):  # some messages of a chat may have no text, but an image or the call of a tool
        values = []
        for each in record:
            with contextlib.suppress(LookupError):
                values.append(lookup_field(each, field))
        if record and not values:
            raise LookupError(field)
        return tuple(values)

    name = field if field in record else match_field_name(field, record)
    if name is not None:
        return record[name]
    outer, _, inner = field.partition(".")
    return lookup_field(record[match_field_name(outer, record) or outer], inner)


def has_field(record: Mapping[str, Any], field: str) -> bool:
    try:
        lookup_field(record, field)
    except (LookupError, TypeError):
        return False
    return True


def match_field_name(field: str, names: Iterable[str]) -> str | None:
    """The one name that differs from ``field`` in capital letters and spaces only."""
    matches = [name for name in names if name.strip().casefold() == field.casefold()]
    return matches[0] if len(matches) == 1 else None


def field_paths(record: Mapping[str, Any]) -> Iterator[str]:
    """The fields of a record, with those that are in them."""
    for name, content in record.items():
        inner = content[0] if isinstance(content, list) and content else content
        if isinstance(inner, dict) and inner:
            yield from (f"{name}.{each}" for each in field_paths(inner))
        else:
            yield name


def format_field_names(names: Iterable[str], field: str) -> str:
    """Names of fields, for a message: first those where a field of this name is in another one."""
    return shorten(", ".join(sorted(names, key=lambda name: not name.endswith(f".{field}"))))


def field_text(content: Any, field: str) -> str | MissingText:
    """What stands in the field, if it is a text."""
    text = join_parts(content)
    if text is not None:
        return text
    if content in (None, [], ()) or content != content:  # NaN
        return MissingText(f'has no value in "{field}"', is_null=True)
    has_names = isinstance(content, dict) or (isinstance(content, list | tuple) and isinstance(content[0], dict))
    instead = ", ".join(field_paths({field: content})) if has_names else content
    return MissingText(f'has no text in "{field}", but {shorten(instead)}. {FIELD_HINT}')


def join_parts(content: Any) -> str | None:
    """A text, which may come as a list of sentences or paragraphs: then each gets its line. Words get a space between
    them.
    None: it is no text."""
    if isinstance(content, str):
        return content
    if isinstance(content, bytes):  # as old Parquet files have it
        with contextlib.suppress(ValueError):
            return content.decode()
    if not isinstance(content, list | tuple):
        return None

    texts_of_parts = [each for each in map(message_part_text, content) if each is not None]
    parts = [*map(join_parts, texts_of_parts)]
    if not parts or None in parts:
        return None
    texts = [str(part) for part in parts]
    # Only some parts are bold, or a link.
    is_formatted = 0 < sum(isinstance(each, dict) for each in content) < len(texts_of_parts)
    if texts[0][-1:].isspace() or (is_formatted and isinstance(content, list)):
        return "".join(texts)
    if not (isinstance(content, list) and is_word_list(texts)):
        return "\n".join(texts)
    return " ".join(texts)


def message_part_text(part: Any) -> Any:
    """What a part of a message says, such as ``{"type": "text", "text": …}``. None: it is an image, for example."""
    if isinstance(part, list) and all(message_part_text(each) is None for each in part):
        return None
    kind = part.get("type") if isinstance(part, dict) else None
    if not isinstance(kind, str):
        return part
    if re.match("(?i)(input_)?(image|audio|video|file|document)|(tool|function)_(use|call)$", kind):
        return part.get("text")
    return next((part[name] for name in ("text", kind, "content") if name in part), part)


def is_word_list(parts: Sequence[str]) -> bool:
    """Whether a list has the words of a text, and not its sentences, which end with a sign."""
    # A sentence in Chinese has no spaces, either. But it is longer.
    if any(len(part) > 40 or len(part.split()) != 1 for part in parts):
        return False
    ends = ".!?:…\N{IDEOGRAPHIC FULL STOP}\N{FULLWIDTH EXCLAMATION MARK}\N{FULLWIDTH QUESTION MARK}"
    return 2 * sum(part[-1] in ends for part in parts) <= len(parts)


def shorten(content: Any) -> str:
    """The beginning of a value, for a message."""
    text = repr(content[: MAX_EXCERPT_CHARS + 1])[1:-1] if isinstance(content, str) else reprlib.repr(content)
    return text if len(text) <= MAX_EXCERPT_CHARS else f"{text[:MAX_EXCERPT_CHARS]}…"


# -- JSON --------------------------------------------------------------------------------------


def read_json_records(characters: TextFileReader, path: Path, field: str) -> Iterator[Record]:
    """JSON lines, an array, one object, or values over several lines each."""
    beginning = characters.peek().lstrip()
    is_of_python = re.match(r"[\[({\s]*{\s*'", beginning) is not None  # written with ``str(record)``
    if is_of_python and parse_python_literal(beginning.partition("\n")[0]):
        found = parse_json_lines(characters)
    elif is_of_python and (whole := parse_python_literal("".join(characters.blocks()))):
        found = iter([(1, whole)])
    else:
        found = (
            parse_json_stream(characters.blocks(), path)
            if needs_stream_parser(beginning)
            else parse_json_lines(characters)
        )

    first = list(itertools.islice(found, 2))
    if len(first) == 1 and beginning.startswith("{") and ".json." in f"{path.name.lower()}.":
        number, whole = first[0]
        records, field = unwrap_records(whole, field)
        first = [(number, record) for record in records]

    for number, record in itertools.chain(first, found):
        has_records = isinstance(record, list) and record and all(isinstance(each, dict) for each in record)
        for each in record if has_records else [record]:
            yield number, each if isinstance(each, MissingText) else record_text(each, field)


def parse_json_lines(characters: TextFileReader) -> Iterator[tuple[int, Any]]:
    """The values of each line: nearly always one. Where files were joined, or two programs wrote, some share a line.
    After a mistake, the rest of the line is left out."""
    for line in characters.lines():
        text = line.strip(" \t\r\n,\ufeff\x1e")  # also byte-order marks, where files were joined
        at = 0
        while at < len(text):
            try:
                record, end = DECODER.raw_decode(text, at)
            except (ValueError, RecursionError):
                rest = text[at:]
                record = parse_python_literal(rest) or MissingText(f"is no JSON: {shorten(rest)}")
                end = len(text)
            yield characters.line_number, record
            at = JSON_SEPARATOR_PATTERN.match(text, end).end()  # type: ignore[union-attr]


def unwrap_records(whole: Any, field: str) -> tuple[list[Any], str]:
    """The records of a file that is one object, such as ``{"data": [{"text": …}, …]}``, and where each has its text."""
    content = whole = unwrap_pandas_json(whole, field)
    rest = field
    while isinstance(content, dict) and rest:
        name, _, rest = (rest, "", "") if rest in content else rest.partition(".")
        content = unwrap_pandas_json(content.get(name), rest)
    if isinstance(content, list) and (rest or not any(isinstance(each, dict) for each in content)):
        return content, rest
    return [whole], field


def unwrap_pandas_json(content: Any, field: str) -> Any:
    """The entries of a table that pandas has written, with texts in ``field``: it makes objects whose fields are the
    numbers or names of the rows, or puts the names of the columns beside the rows. Other values stay as they are."""
    if not isinstance(content, dict):
        return content
    if content.keys() == {"columns", "index", "data"}:
        with contextlib.suppress(TypeError, ValueError):  # it is another object
            return [dict(zip(content["columns"], row, strict=True)) for row in content["data"]]
    are_entries = content and all(name.isdigit() for name in content)
    with_text = sum(isinstance(each, dict) and has_field(each, field) for each in content.values())
    return [*content.values()] if are_entries or 2 * with_text > len(content) else content


def needs_stream_parser(beginning: str) -> bool:
    """Whether the lines do not have whole values: in an array, or in a value over several lines. Or all are in one
    line."""
    is_array = beginning.startswith("[")
    try:
        _, end = DECODER.raw_decode(beginning)
    except json.JSONDecodeError as error:
        # A value that is longer than the beginning of the file is right until there, or until the word that is cut off.
        is_cut = error.msg.startswith("Unterminated") or error.pos >= len(beginning) - len("-Infinity")
        return is_array or (is_cut and "\n" in beginning)
    except (ValueError, RecursionError):
        return is_array
    rest = beginning[end:].lstrip(" \t\r,")
    return "\n" in beginning[:end] or (not rest.strip() if is_array else bool(rest) and "\n" not in rest)


def parse_json_stream(blocks: Iterator[str], path: Path) -> Iterator[tuple[int, Any]]:
    """The values of an array, or values that stand one after the other, each with the line in which it begins."""
    text = next(blocks, "")
    opening = re.match(r"\s*\[?", text)[0]  # type: ignore[index]
    has_arrays = is_array = opening.endswith("[")
    at = len(opening)
    line = 1 + opening.count("\n")
    blocks_to_add = 1
    while True:
        start = JSON_SEPARATOR_PATTERN.match(text, at).end()  # type: ignore[union-attr]
        line += text.count("\n", at, start)
        if has_arrays and text.startswith("]" if is_array else "[", start):  # files may have been joined
            is_array = not is_array
            at = start + 1
            continue

        try:
            record, end = DECODER.raw_decode(text, start)
        except (ValueError, RecursionError):  # it may be cut off: read more, and twice as much the next time
            more = "".join(itertools.islice(blocks, blocks_to_add))
            if not more and start == len(text) and not is_array:
                return
            if not more:
                excerpt = shorten(text[start : start + MAX_EXCERPT_CHARS + 1])
                raise KitError(f"{path} is no JSON from line {line:,} on: {excerpt!r}. Is the file whole?") from None
            text = text[start:] + more
            at = 0
            blocks_to_add *= 2
            continue

        yield line, record
        line += text.count("\n", start, end)
        at = end
        blocks_to_add = 1


# -- tables of Parquet and Arrow ---------------------------------------------------------------


def read_table_records(path: Path, field: str) -> Iterator[Record]:
    """The rows of a Parquet or Arrow file."""
    import pyarrow
    from pyarrow import ipc
    from pyarrow.parquet import ParquetFile

    with open_decompressed(path) as file:
        try:
            if not file.seekable():
                file = io.BufferedReader(io.BytesIO(file.read()))
            if file.peek(4).startswith(b"PAR1"):
                table = ParquetFile(file, pre_buffer=False, buffer_size=1 << 20)
                # A few rows at once: each may be a whole book.
                batches = table.iter_batches(16, columns=[find_column(table.schema_arrow, path, field)])
            else:  # Arrow's own format, as the library datasets keeps it, or as a file of Feather
                is_file = file.peek(6).startswith(b"ARROW1")
                table = ipc.open_file(file) if is_file else ipc.open_stream(file)
                column = find_column(table.schema, path, field)
                all_columns = map(table.get_batch, range(table.num_record_batches)) if is_file else table
                batches = (batch.select([column]) for batch in all_columns)
            rows = itertools.chain.from_iterable(batch.to_pylist() for batch in batches)
            for number, row in enumerate(rows, 1):
                yield number, record_text(row, field)
        except pyarrow.ArrowException as error:
            raise KitError(f"{path} is damaged ({shorten(str(error))}): get it again") from error


def find_column(schema: Any, path: Path, field: str) -> str:
    """The column in which the field is."""
    for name in (field, match_field_name(field, schema.names), field.partition(".")[0]):
        if name in schema.names:
            return str(name)
    raise UsageError(
        f'{path} has no column "{field}", but {format_field_names(column_paths(schema), field)}. {FIELD_HINT}'
    )


def column_paths(kinds: Iterable[Any]) -> Iterator[str]:
    """The columns of a table, with the fields that are in them."""
    from pyarrow import types

    for each in kinds:
        inner = getattr(each.type, "value_type", each.type)  # of a list
        if types.is_struct(inner):
            yield from (f"{each.name}.{name}" for name in column_paths(inner))
        else:
            yield each.name
