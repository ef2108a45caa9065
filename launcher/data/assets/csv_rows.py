"""The records of CSV files: each with its number, and its text.

No file says how its table is written. So its beginning is read in all the ways that spreadsheets, databases and
libraries have, and the one in which most lines fit the names of the columns counts. Libraries do not read tables as
people have them: of "NA", `datasets` makes nothing, and 12 of "0012"; DuckDB takes a title for the names of the
columns.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from launcher.common.errors import UsageError
from launcher.data.assets.records import MissingText, Record, cell_text, match_field_name, record_text, shorten
from launcher.data.assets.text_decoding import BLOCK_CHARS, TextFileReader

#: What can stand between columns. The first one is in no text: it is taken if there is only one column. The space is
#: that of R.
DELIMITERS = "\x1f\t,;| "
#: Most characters of a cell. After a quote that nothing closes, the rest of the file would come into memory.
MAX_CELL_CHARS = 1 << 26
#: Rows in which the names of the columns are looked for. People write a title above them, and a date.
HEADER_SEARCH_ROWS = 20
#: Most characters of the name of a column. A sentence is longer.
MAX_COLUMN_NAME_CHARS = 40
#: Part of the lines that must fit for a text to be a table.
MIN_FIT_FRACTION = 0.8
#: Whether a text with other signs in it stands in quotes, and whether a backslash protects such a sign, as with MySQL,
#: Spark and R.
QUOTING_STYLES = ((True, False), (True, True), (False, True), (False, False))
#: What R writes where a cell has no value. It also writes the names of the rows. Elsewhere it may be a text.
R_NULL = "NA"


class CsvRow(NamedTuple):
    number: int
    """Of its first line."""
    lines: Sequence[str]
    cells: Sequence[str]
    problem: str = ""
    """Why it cannot be read; empty: it can."""


class CsvDialect(NamedTuple):
    """A way to write a table."""

    delimiter: str
    has_quotes: bool
    has_escapes: bool
    """See `QUOTING_STYLES`."""

    def parse_rows(self, lines: Iterable[str], first: int = 1) -> Iterator[CsvRow]:
        """Rows in the lines of a file, of which the first one has the number ``first``."""
        taken: list[str] = []
        # A backslash before any other character is a part of the text.
        backslash = re.compile(rf'\\(?=[{re.escape(self.delimiter)}"\\\r\n])(.)|\\', re.DOTALL)

        def recorded() -> Iterator[str]:
            for line in lines:
                taken.append(line)
                has_any = self.has_escapes and "\\" in line
                yield backslash.sub(lambda match: match[0] if match[1] else r"\\", line) if has_any else line

        reader = csv.reader(
            recorded(),
            delimiter=self.delimiter,
            quoting=csv.QUOTE_MINIMAL if self.has_quotes else csv.QUOTE_NONE,
            escapechar="\\" if self.has_escapes else None,
            skipinitialspace=self.delimiter not in "\t ",
            strict=True,
        )
        while True:
            try:
                row = CsvRow(first, taken, next(reader))
            except StopIteration:
                return
            except csv.Error as error:
                row = CsvRow(first, taken, (), str(error))
            first += len(taken)
            yield row
            taken = []


class CsvLayout(NamedTuple):
    """What is known of a table from its beginning."""

    dialect: CsvDialect
    column_names: Sequence[str]
    """Of its columns. That of the names of the rows has none in R."""
    text_column: int
    """The one that has the text, or a field with the text in it."""
    header_lines: int
    """Lines up to the names of the columns."""
    num_rows: int = 0
    """Below them."""
    fit_fraction: float = 0.0
    """The part of the lines below that has these columns."""
    has_multiline_rows: bool = False
    """Whether there are texts of several lines."""

    def fit_score(self, row: CsvRow) -> float:
        """1: it has a cell for each column. 0.9: empty cells follow, or are left out at the end. 0: it does not fit."""
        width = len(self.column_names)
        if len(row.cells) == width:
            return 1.0
        return 0.9 * (self.text_column < len(row.cells) and not "".join(row.cells[width:]).strip())

    @property
    def is_plausible(self) -> bool:
        """Whether a text is a table, whatever its file is called. One that begins with | is Markdown."""
        has_names = len(self.column_names) > 1 and max(map(len, self.column_names)) <= MAX_COLUMN_NAME_CHARS
        return (
            has_names and self.dialect.delimiter != "|" and self.num_rows > 1 and self.fit_fraction >= MIN_FIT_FRACTION
        )


# -- how a table is written --------------------------------------------------------------------


def detect_layout(beginning: str, field: str) -> CsvLayout | None:
    """The table with which a file begins, with texts in the column ``field``; None if no column has this name."""
    csv.field_size_limit(MAX_CELL_CHARS)
    lines = [*io.StringIO(beginning)]
    if len(beginning) >= BLOCK_CHARS:
        lines.pop()  # it may be cut off
    ways = QUOTING_STYLES if "\\" in beginning else QUOTING_STYLES[::3] if '"' in beginning else QUOTING_STYLES[:1]
    dialects = [CsvDialect(delimiter, *way) for delimiter in DELIMITERS for way in ways]
    tables = [table for dialect in dialects for table in _candidate_layouts(dialect, lines, field)]
    # A quote that nothing closes seems to go on until the next one, over all rows between them.
    return max(
        tables, key=lambda table: (table.fit_fraction, len(table.column_names) > 1 and table.num_rows), default=None
    )


def _candidate_layouts(dialect: CsvDialect, lines: Sequence[str], field: str) -> Iterator[CsvLayout]:
    """The table, if it can be written in this dialect. R writes no name above the names of the rows."""
    rows = dialect.parse_rows(lines)
    header = _find_header(islice(rows, HEADER_SEARCH_ROWS), field)
    if header is None or (dialect.delimiter == " " and not header.lines[0].startswith('"')):
        return
    below = [row for row in rows if row.problem or "".join(row.cells).strip()]
    total = sum(len(row.lines) for row in below) or 1
    may_be_of_r = dialect.delimiter in "\t " or header.lines[0].startswith('"')
    has_more = any(len(row.cells) > len(header.cells) and row.cells[-1].strip() for row in below)
    for names in [header.cells, ["", *header.cells]] if may_be_of_r and has_more else [header.cells]:
        table = CsvLayout(
            dialect, names, _column_index(names, field), header.number + len(header.lines) - 1, len(below)
        )
        fitting_share = sum(table.fit_score(row) * len(row.lines) for row in below) / total
        yield table._replace(fit_fraction=fitting_share, has_multiline_rows=total > len(below))


def _find_header(rows: Iterable[CsvRow], field: str) -> CsvRow | None:
    """The row with the names of the columns. A cell may have the name of the field in it. Then the row above has the
    names of the columns, and is no title."""
    above = 0
    for row in rows:
        if not "".join(row.cells).strip() or row.lines[0].startswith("sep="):  # that is for Excel
            above = 0
        elif _column_index(row.cells, field) >= 0 and not above == len(row.cells) > 1:
            return row
        elif not above and all(re.search(r"[^\W\d_]", cell) for cell in row.cells):
            above = len(row.cells)
    return None


def _column_index(names: Sequence[str], field: str) -> int:
    """Number of the column that has a field; -1: there is none."""
    wanted = (field, match_field_name(field, names), field.partition(".")[0])
    return next((names.index(name) for name in wanted if name in names), -1)


# -- rows --------------------------------------------------------------------------------------


def read_csv_records(characters: TextFileReader, path: Path, field: str) -> Iterator[Record]:
    """The cells of one column."""
    beginning = characters.peek()
    if not beginning.strip():
        return
    table = detect_layout(beginning, field)
    if table is None:
        first = beginning.strip().partition("\n")[0]
        raise UsageError(
            f'{path} has no column "{field}". The first line must name the columns, and is: {shorten(first)}. If it '
            "does, "
            "name the one that has the text: --field NAME. If it is a text already, write a line with names above it"
        )

    width = len(table.column_names)
    name = table.column_names[table.text_column]
    is_in_field = name != field and match_field_name(field, [name]) is None
    is_of_r = width > 1 and not table.column_names[0]
    lines = characters.lines(newline="")
    for number, _, cells, problem in _data_rows(islice(lines, table.header_lines, None), table):
        if problem:
            reason = f"is no CSV ({problem}): write quotes around its text, and each quote in the text twice"
            yield number, MissingText(reason)
        elif not "".join(cells).strip() or cells == table.column_names != [
            name
        ]:  # the names are there again where files were joined
            continue
        elif len(cells) <= table.text_column or "".join(cells[width:]).strip():
            yield number, MissingText(f"has {len(cells)} columns, and not {width}")
        elif is_of_r and cells[table.text_column] == R_NULL:
            yield number, MissingText(f'has no value in "{field}"', is_null=True)
        else:
            cell = cells[table.text_column]
            yield number, record_text({name: cell}, field) if is_in_field else cell_text(cell, field)


def _data_rows(lines: Iterable[str], table: CsvLayout) -> Iterator[CsvRow]:
    """The rows below the names. The beginning may have had no quote, and no backslash: so the lines of an odd row are
    read in the other ways, too."""
    others = [CsvDialect(table.dialect.delimiter, *way) for way in QUOTING_STYLES if way != table.dialect[1:]]
    for row in table.dialect.parse_rows(lines, table.header_lines + 1):
        found = [row]
        if row.problem or (len(row.lines) > 1 and not table.has_multiline_rows):
            needed = 0.5 if row.problem else 1.0
            apart = ([*dialect.parse_rows(row.lines, row.number)] for dialect in others)
            found = next(
                (rows for rows in apart if sum(table.fit_score(each) == 1 for each in rows) >= needed * len(rows)),
                found,
            )
        yield from found
