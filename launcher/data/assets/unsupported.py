"""Files that hold no texts, whatever their names say: pointers to files, archives, answers of servers, documents.

All of them have characters in them, so that they would become training text without a word.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from pathlib import Path
from unicodedata import category

from launcher.common.errors import UsageError

#: First bytes of a file that are looked at.
SNIFF_BYTES = 8192

SERVER_ERROR_DESCRIPTION = "the error of a server, and not the file that you wanted"
SERVER_ERROR_HINT = "get the file again, and look at what the server says"

#: The names of HTTP's errors.
HTTP_ERROR_PHRASES = "|".join(re.escape(status.phrase) for status in HTTPStatus if status >= 400)
#: What servers say in place of a file.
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
#: Names of files that are meant to be web pages.
HTML_NAME_PATTERN = re.compile(r"\.html?\b", re.IGNORECASE)

BINARY_DESCRIPTION = "no text, but data of a program, such as tokens"
BINARY_HINT = "name the texts themselves, or write them as JSON lines first"
#: How a table begins that has texts, whatever its name says.
TABLE_MAGIC = re.compile(rb"PAR1|ARROW1|\xff\xff\xff\xff")
#: Bytes that no text has, unless its encoding gives each character two or four.
CONTROL_BYTES = re.compile(rb"[\x02-\x07\x0e-\x1a]")
WIDE_ENCODINGS = ("utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")
#: So many of them may be damage, and for each byte or character, so many more. In tokens there are four times as many.
TOLERATED_CONTROL_BYTES, TOLERATED_CONTROL_FRACTION = 10, 0.01

#: How a file begins, what it is, and what to do.
UNSUPPORTED_FORMATS = tuple(
    (re.compile(begins, re.DOTALL), what, advice)
    for begins, what, advice in (
        # pointers
        (
            r"version https://git-lfs\.github\.com/",
            "a pointer of Git LFS, and not the file itself",
            "install Git LFS, and run `git lfs pull` in its folder",
        ),
        # archives and documents
        (
            r"PK(?:\x03\x04|\x05\x06)|7z\xbc\xaf\x27\x1c|Rar!\x1a|MSCF\0|\x1f\x9d|LZIP\x01|.{257}ustar",
            "an archive, or a document of an office program",
            "unpack it, and name the files in it, or save a table as CSV, and a text as .txt",
        ),
        (r"%PDF-|%!PS|\xd0\xcf\x11\xe0|\{\\rtf", "a document", "write its text into a .txt file first"),
        # answers of servers
        (r"\s*<\?xml[^>]*>\s*<Error>", SERVER_ERROR_DESCRIPTION, SERVER_ERROR_HINT),
        (rf"(?:[45]\d\d[ :]+)?(?:{SERVER_ERROR_BODIES})\s*\Z", SERVER_ERROR_DESCRIPTION, SERVER_ERROR_HINT),
        # dumps
        (
            r"\s*(?:<\?xml[^>]*>\s*)?<mediawiki\b",
            "the dump of a wiki, whose pages stand in XML with markup",
            "take the texts out first, for example with WikiExtractor, or get wikimedia/wikipedia from Hugging Face",
        ),
        (
            r"WARC/\d\.\d\r?\n",
            "an archive of web pages (WARC), with a head before each",
            "take the texts out first, for example with datatrove",
        ),
        # other data
        (r"MMIDIDX\0", "the index of token files, which need no import", "train on them with --training.dataset_path"),
        (
            r"SQLite format 3|PGDMP\x01|-- (?:MySQL|MariaDB|PostgreSQL)\b.* dump",
            "a database",
            "write the table that has the texts into a CSV file first",
        ),
        (
            r"\x93NUMPY|\x80[\x02-\x05]|\x89HDF|Obj\x01|ORC[\0-\x08]|\x89PNG|\xff\xd8\xff|GIF8[79]a|\x7fELF|.{1,4}\0{4,7}\{",
            BINARY_DESCRIPTION,
            BINARY_HINT,
        ),
    )
)
#: How a web page begins.
HTML_START_PATTERN = re.compile(r"\s*(?:<!--.*?-->\s*)*<(?:!doctype html|html|head|body)\b", re.IGNORECASE | re.DOTALL)


def reject_unsupported(path: Path, start: bytes) -> None:
    """Refuse a file that holds no texts. ``start`` has its first bytes, unpacked."""
    beginning = start.removeprefix(b"\xef\xbb\xbf").decode("latin-1")
    for begins, what, advice in UNSUPPORTED_FORMATS:
        if begins.match(beginning):
            raise UsageError(f"{path} is {what}: {advice}")
    if HTML_START_PATTERN.match(beginning) and not HTML_NAME_PATTERN.search(path.name):
        raise UsageError(
            f"{path} is a web page, perhaps with the error of a server: get the file that you wanted. If the model "
            "should learn web pages with their markup, call it .html"
        )
    if not TABLE_MAGIC.match(start) and is_binary(start):
        raise UsageError(f"{path} is {BINARY_DESCRIPTION}: {BINARY_HINT}")


def is_binary(start: bytes) -> bool:
    """Whether bytes are text in no encoding."""
    if len(CONTROL_BYTES.findall(start)) <= TOLERATED_CONTROL_BYTES + TOLERATED_CONTROL_FRACTION * len(start):
        return False
    readings = [start.decode(encoding, "replace").translate(dict.fromkeys(b"\t\n\r\f")) for encoding in WIDE_ENCODINGS]
    none = ("Cc", "Cn", "Co", "Cs")
    return all(
        sum(category(each) in none or each == "\ufffd" for each in text) > TOLERATED_CONTROL_FRACTION * len(text)
        for text in readings
    )
