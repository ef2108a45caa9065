"""Find the header of a CSV file. It is the line that names the text column, and only a title may precede it.

No ranking chooses between two possible headers, because the wrong one would drop or corrupt documents.
"""

from __future__ import annotations

import csv
import itertools
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from launcher.assets.formats.records import MissingFieldError, match_field_name, shorten
from launcher.common.errors import UsageError

#: The delimiters that a header may use.
DELIMITERS = "\t,;|"
#: Stands for the delimiter of a single column, whose text may contain any of the others.
NO_DELIMITER = "\x1f"
#: The header must be among this many lines, and is compared with at least as many lines below it.
HEADER_SEARCH_LINES = 100
#: Directly above a single column, more lines than this may be its first documents.
MAX_ADJACENT_TITLE_LINES = 2
#: An error quotes this many lines, so that it shows the column names below a title.
EXCERPT_LINES = 3
#: Matches a number, a date or a time.
NUMBER_PATTERN = re.compile(r"\s*[-+]?\d[\d\s.,:/-]*")
#: Matches what a column name does not contain, but a title does: a leading space or a separate number.
TITLE_CELL_PATTERN = re.compile(r"^\s|\b\d")


class Header(NamedTuple):
    """A line that names the text column."""

    number: int
    delimiter: str
    names: list[str]
    text_column: int
    is_padded: bool
    """Whether a space follows each delimiter."""

    def parse(self, lines: Sequence[str]) -> list[list[str]]:
        return list(csv.reader(lines, delimiter=self.delimiter, skipinitialspace=self.is_padded))

    def parse_filled(self, lines: Sequence[str]) -> list[list[str]]:
        return [cells for cells in self.parse(lines) if not is_empty(cells)]

    def fits(self, lines_below: Sequence[str]) -> bool:
        """Return True if most rows have these columns. A row may omit its last cells."""
        width = _filled_width(self.names)
        min_width = max(self.text_column + 1, min(2, width))
        rows = self.parse_filled(lines_below)
        fitting = [cells for cells in rows if len(cells) >= min_width and is_empty(cells[len(self.names) :])]
        return 2 * len(fitting) > len(rows) and any(len(cells) >= width for cells in fitting)


def is_empty(cells: Sequence[str]) -> bool:
    return not "".join(cells).strip()


def parse_header(number: int, line: str, field: str) -> Header | None:
    """Return the header that a line would be, or None unless one of its cells names ``field``."""
    folded, name = line.casefold(), field.casefold()
    if name not in folded or not re.search(rf'{re.escape(name)}[\s"]*(?:[{DELIMITERS}]|$)', folded):
        return None
    for delimiter in DELIMITERS:
        unstripped = next(csv.reader([line], delimiter=delimiter))
        is_padded = len(unstripped) > 1 and all(name.startswith(" ") for name in unstripped[1:])
        names = next(csv.reader([line], delimiter=delimiter, skipinitialspace=is_padded))
        if match := field if names.count(field) == 1 else match_field_name(field, names):
            return Header(number, delimiter if len(names) > 1 else NO_DELIMITER, names, names.index(match), is_padded)
    return None


def find_header(lines: Sequence[str], path: Path, field: str) -> Header:
    """Return the header among the first ``lines`` of a file, or raise UsageError."""
    top = next(
        number for number, line in enumerate(lines, 1) if line.strip(f"{DELIMITERS} \r\n") or number == len(lines)
    )
    parsed = (parse_header(number, line, field) for number, line in enumerate(lines[:HEADER_SEARCH_LINES], 1))
    candidates = [header for header in parsed if header]
    # If tables were concatenated, the rows of each end at the next header.
    ends = [header.number - 1 for header in candidates[1:]]
    fitting = (
        header
        for header, end in zip(candidates, [*ends, len(lines)], strict=False)
        if (header.fits(lines[header.number : end]) or header.fits(lines[header.number :]))
        and _starts_row(lines[: header.number])
    )
    header = next(fitting, None) or parse_header(top, lines[top - 1], field)
    if header is None:
        excerpt = ", ".join(f'"{shorten(line)}"' for line in [*filter(None, map(str.strip, lines))][:EXCERPT_LINES])
        raise MissingFieldError(
            f'{path} has no header with one column "{field}". It starts with {excerpt}. Select the text column with '
            "--field NAME, or make a header the first line"
        )
    if other := _find_table_above(header, lines):
        raise UsageError(
            f"{describe_two_headers(path, other, lines[other - 1], header.number, lines[header.number - 1])} If it is "
            f"line {other}, select one of its columns with --field NAME. Otherwise, delete the lines above line "
            f"{header.number}"
        )
    if second := _find_header_below(header, lines, field):
        raise UsageError(
            f"{describe_two_headers(path, header.number, lines[header.number - 1], second, lines[second - 1])} Delete "
            "the one that is not the header"
        )
    return header


def describe_two_headers(path: Path, first: int, first_line: str, second: int, second_line: str) -> str:
    return (
        f'{path} has two possible headers: line {first:,} ("{shorten(first_line.strip())}") and line {second:,} '
        f'("{shorten(second_line.strip())}").'
    )


def _starts_row(lines: Sequence[str]) -> bool:
    """Return False if the last line is inside a quoted cell."""
    return all(
        len(list(csv.reader(lines, delimiter=delimiter))) > len(list(csv.reader(lines[:-1], delimiter=delimiter)))
        for delimiter in DELIMITERS
    )


def _find_table_above(header: Header, lines: Sequence[str]) -> int | None:
    """Return the first line of a table in which ``header`` could be a row, with a cell that equals the field's name."""
    if header.number == 1:
        return None
    above = {number: header.parse([line])[0] for number, line in enumerate(lines[: header.number - 1], 1)}
    filled = [number for number, cells in above.items() if not is_empty(cells)]
    # An empty row ends a title, unless the table has empty rows between its own.
    is_double_spaced = not header.parse_filled(lines[header.number : header.number + 1])
    adjacent = filled if is_double_spaced else sorted(itertools.takewhile(filled.__contains__, reversed(above)))
    if len(header.names) == 1:
        return adjacent[0] if len(adjacent) > MAX_ADJACENT_TITLE_LINES else None

    rows = [cells for cells in header.parse_filled(lines[header.number :]) if cells != header.names]
    widths = range(max(2, _filled_width(header.names)), max(map(len, [header.names, *rows])) + 1)
    same_width = [number for number in filled if _filled_width(above[number]) in widths]
    name = header.names[header.text_column]
    is_repeated_value = any(cells[header.text_column : header.text_column + 1] == [name] for cells in rows)
    if _names_column_of_numbers(header, rows):
        return None
    if is_repeated_value or any(map(NUMBER_PATTERN.fullmatch, header.names)):
        return min(same_width, default=None)
    with_names = (number for number in same_width if not any(map(TITLE_CELL_PATTERN.search, above[number])))
    return next((number for number in with_names if number in adjacent), None)


def _find_header_below(header: Header, lines: Sequence[str], field: str) -> int | None:
    """Return the number of the first row if it is a header too, as below a title that names the field."""
    below = enumerate(lines[header.number :], header.number + 1)
    number, line = next(((number, line) for number, line in below if header.parse_filled([line])), (0, ""))
    other = parse_header(number, line, field)
    if other is None or len(other.names) == 1 or other.names == header.names or not other.fits(lines[number:]):
        return None
    is_single_line = _starts_row(lines[: number + 1])
    return number if is_single_line and _names_column_of_numbers(other, other.parse_filled(lines[number:])) else None


def _names_column_of_numbers(header: Header, rows: Sequence[Sequence[str]]) -> bool:
    """Return True if the line has a word where all rows below it have a number, so that it is not one of them."""
    has_number = any(map(NUMBER_PATTERN.fullmatch, header.names))
    columns = zip(header.names, *rows, strict=False)
    return not has_number and any(name and all(map(NUMBER_PATTERN.fullmatch, cells)) for name, *cells in columns)


def _filled_width(cells: Sequence[str]) -> int:
    """Return the number of cells without the empty ones at the end."""
    return max((number for number, cell in enumerate(cells, 1) if cell.strip()), default=0)
