"""Reject files that are not training text despite their names: LFS pointers, archives, error pages and the like.

Such files contain decodable characters, so they would otherwise become training data without any warning.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from pathlib import Path

from launcher.common.errors import UsageError


class NotTextError(UsageError):
    """A file contains neither text nor records."""


#: Number of bytes at the start of a file that are inspected.
SNIFF_BYTES = 8192

SERVER_ERROR_DESCRIPTION = "a server error response, not the file that you requested"
SERVER_ERROR_HINT = "check the server's message and download the file again"

#: The reason phrases of HTTP error statuses.
HTTP_ERROR_PHRASES = "|".join(re.escape(status.phrase) for status in HTTPStatus if status >= 400)
#: Error bodies that servers send instead of a file.
SERVER_ERROR_BODIES = "|".join(
    (
        HTTP_ERROR_PHRASES,
        "Entry not found",
        "Repository not found",
        r"Invalid username or password\.",
        r"Access to \w+ \S+ is restricted[^\n]*",
        r'\{\s*"(?:error|detail)"[^\n]*\}',
    )
)
#: Matches the names of files that are intended to be HTML.
HTML_NAME_PATTERN = re.compile(r"\.html?\b", re.IGNORECASE)

#: Magic bytes of Parquet and Arrow files, which identify them if a file has no known extension.
TABLE_MAGIC = re.compile(rb"PAR1\x15|ARROW1\0|\xff\xff\xff\xff")

#: For each format: a pattern for the start of the file, a description, and advice.
UNSUPPORTED_FORMATS = tuple(
    (re.compile(pattern, re.DOTALL), description, advice)
    for pattern, description, advice in (
        # Pointers
        (
            r"version https://git-lfs\.github\.com/",
            "a Git LFS pointer, not the file itself",
            "install Git LFS and run `git lfs pull` in its folder",
        ),
        # Archives and documents
        (
            r"PK(?:\x03\x04|\x05\x06)|7z\xbc\xaf\x27\x1c|Rar!\x1a|MSCF\0|\x1f\x9d|LZIP\x01|.{257}ustar[\0 ]",
            "an archive or an office document",
            "extract the archive and specify its files, or save a spreadsheet as CSV and a document as .txt",
        ),
        (r"%PDF-|%!PS|\xd0\xcf\x11\xe0|\{\\rtf", "a document", "extract its text to a .txt file first"),
        # Server error responses
        (r"\s*<\?xml[^>]*>\s*<Error>", SERVER_ERROR_DESCRIPTION, SERVER_ERROR_HINT),
        (rf"(?:[45]\d\d[ :]+)?(?:{SERVER_ERROR_BODIES})\s*\Z", SERVER_ERROR_DESCRIPTION, SERVER_ERROR_HINT),
        # Dumps
        (
            r"\s*(?:<\?xml[^>]*>\s*)?<mediawiki\b",
            "a wiki dump, which contains XML and markup",
            "extract the text first, for example with WikiExtractor, or download wikimedia/wikipedia from Hugging Face",
        ),
        (
            r"WARC/\d\.\d\r?\n",
            "a web archive (WARC), which contains a header before each page",
            "extract the text first, for example with datatrove",
        ),
        # Other data
        (r"MMIDIDX\0", "a token file index, which needs no import", "train on it with --training.dataset_path"),
        (
            r"SQLite format 3|PGDMP\x01|-- (?:MySQL|MariaDB|PostgreSQL)\b[^\n]* dump",
            "a database",
            "export the table that contains the text to a CSV file first",
        ),
    )
)
#: Matches the start of an HTML page.
HTML_START_PATTERN = re.compile(r"\s*(?:<!--.*?-->\s*)*<(?:!doctype html|html|head|body)\b", re.IGNORECASE | re.DOTALL)


def reject_unsupported(path: Path, start: bytes) -> None:
    """Reject a file whose decompressed ``start`` does not look like training text."""
    prefix = start.removeprefix(b"\xef\xbb\xbf").decode("latin-1")
    for pattern, description, advice in UNSUPPORTED_FORMATS:
        if pattern.match(prefix):
            raise NotTextError(f"{path} is {description}: {advice}")
    if HTML_START_PATTERN.match(prefix) and not HTML_NAME_PATTERN.search(path.name):
        raise NotTextError(
            f"{path} is a web page, possibly a server error page; download the intended file. To train on web pages "
            "including their markup, rename it to .html"
        )
