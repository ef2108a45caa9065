"""Reject records in a file that is named like plain text, because the model would learn their IDs and syntax."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from launcher.assets.formats.csv_header import HEADER_SEARCH_LINES, parse_header
from launcher.assets.formats.file_types import SOURCE_FILE_PATTERN, stem_and_format
from launcher.assets.formats.records import starts_with_object
from launcher.common.errors import UsageError

#: Matches an extension that a download, a backup or `split` has added to, as in ``a.csv?download=true`` or ``a.csv.1``.
HIDDEN_EXTENSION_PATTERN = re.compile(
    r"(\.(?:[ct]sv|jsonl?|ndjson))(?:[?~].*|[._-]?(?:part[_-]?)?(?:\d+|a[a-z])|\.(?:bak|old|orig|part|tmp))$",
    re.IGNORECASE,
)
#: Limit on the start of a file that is searched for a header.
MAX_TABLE_START_CHARS = 1 << 16


def reject_records(path: Path, start: str, fields: Sequence[str], *, is_cut: bool) -> None:
    """Raise UsageError if the name or the ``start`` of a plain text file shows that it contains records."""
    stem, kind = stem_and_format(path.name)
    if kind and path.name[len(stem) :].lower().startswith(".md"):
        return
    if not kind and (hidden := HIDDEN_EXTENSION_PATTERN.search(path.name)):
        raise _error(path, f"its name contains {hidden[1]}", hidden[1])
    if not kind and SOURCE_FILE_PATTERN.search(path.name):
        return

    if starts_with_object(start, is_cut=is_cut):
        is_one_line = start.lstrip().startswith('{"')
        raise _error(path, "it starts with a JSON record", ".jsonl" if is_one_line else ".json")
    first_line, _, rest = start.lstrip("\n").partition("\n")
    if rest.startswith('{"') and (not kind or first_line.endswith("}")) and starts_with_object(rest, is_cut=is_cut):
        raise UsageError(
            f"{path} would be read as plain text, but its second line is a JSON record. If it is a piece of a larger "
            "file, create the pieces with `split -n l/8 --additional-suffix=.jsonl`. Otherwise, rename it to .jsonl to "
            "read its records, or to .md to train on all of it"
        )
    for field in fields:
        header = parse_header(1, first_line[:MAX_TABLE_START_CHARS], field)
        has_columns = header is not None and len(header.names) > 1 and not header.is_padded  # Prose has spaces.
        if header and has_columns and header.fits(rest[:MAX_TABLE_START_CHARS].split("\n")[:HEADER_SEARCH_LINES]):
            extension = ".tsv" if header.delimiter == "\t" else ".csv"
            raise _error(path, f'it starts with a table that has the column "{field}"', extension)


def _error(path: Path, evidence: str, extension: str) -> UsageError:
    return UsageError(
        f"{path} would be read as plain text, but {evidence}. Rename it to {extension} to read its records, or to .md "
        "to train on all of it"
    )
