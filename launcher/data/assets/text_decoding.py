"""The characters of a text file.

A byte-order mark says how a file is encoded, or the user does. Without both it must be UTF-8. A few damaged bytes among
much text are replaced and counted; a file that is no UTF-8 is refused, because nothing in it says what it is.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

from launcher.common.errors import UsageError
from launcher.common.text_files import BOM_ENCODINGS
from launcher.data.assets.file_types import open_decompressed

#: Characters that are read at once.
BLOCK_CHARS = 1 << 20
#: What stands for a byte that is no text. Decoded text never has it.
INVALID_BYTE_MARKER = "\udcff"
#: So many characters for one damaged byte are no reason to doubt that a file is UTF-8.
CHARS_PER_TOLERATED_ERROR = 10_000
#: NULs that fill up a cell or a line of a fixed length.
NUL_PADDING = re.compile(r"""\0+(?=["',;|\t\x01\x1f\r\n]|\Z)""")


class TextFileReader:
    """The characters of one file, and how many of its bytes were no text."""

    def __init__(self, path: Path, encoding: str = "") -> None:
        self._path = path
        self._encoding = encoding
        self._is_encoding_known = False
        """Whether the file or the user names its encoding."""
        self.line_number = 0
        """Number of the line that was read last."""
        self.num_replaced = 0
        """Characters that stand for bytes which are no text."""
        self.first_replaced_line = 0
        """Line of the first of them."""
        self._num_chars = 0
        """Characters that were read."""
        self._num_non_ascii = 0
        """Characters that are not ASCII, and were no damage."""

    def lines(self, newline: str | None = None) -> Iterator[str]:
        """Each line with its end. ``newline`` is that of `io.TextIOWrapper`."""
        with self._open(newline) as file:
            for line in file:
                self.line_number += 1
                yield self._replace_invalid(line)

    def blocks(self) -> Iterator[str]:
        """The characters of the file, many at a time."""
        with self._open(None) as file:
            self.line_number = 1
            while block := file.read(BLOCK_CHARS):
                yield self._replace_invalid(block)
                self.line_number += block.count("\n")

    def peek(self) -> str:
        """The first characters. They are read again later."""
        with self._open(None) as file:
            return NUL_PADDING.sub("", file.read(BLOCK_CHARS))

    def check_error_rate(self) -> None:
        """Stop if the bytes that are no UTF-8 are too many for mere damage. To be called when all is read, too."""
        if not self._is_encoding_known and self.num_replaced > max(
            self._num_non_ascii, self._num_chars // CHARS_PER_TOLERATED_ERROR
        ):
            raise UsageError(
                f"{self._path} is not UTF-8, see line {self.first_replaced_line}, and does not say what else it is. If it "
                "is text, name its encoding: for example `--encoding cp1252` (Windows, Western Europe), cp1251 "
                "(Cyrillic), gb18030 (Chinese), or utf-16-le"
            )

    @contextlib.contextmanager
    def _open(self, newline: str | None) -> Iterator[IO[str]]:
        """The file as text."""
        with open_decompressed(self._path) as file:
            start = file.peek(max(map(len, BOM_ENCODINGS)))
            marked = next((name for mark, name in BOM_ENCODINGS.items() if start.startswith(mark)), "")
            self._is_encoding_known = bool(marked or self._encoding)
            yield io.TextIOWrapper(file, marked or self._encoding or "utf-8", "marked", newline)

    def _replace_invalid(self, text: str) -> str:
        """The text, which begins in the current line, with a replacement character for each byte that is none."""
        self._num_chars += len(text)
        if "\0" in text:
            text = NUL_PADDING.sub("", text)
        if text.isascii() and "\0" not in text:
            return text

        odd = text.count(INVALID_BYTE_MARKER) + text.count("\0")
        if not self._is_encoding_known:
            self._num_non_ascii += len(text) - len(text.encode("ascii", "ignore")) - text.count(INVALID_BYTE_MARKER)
        if not odd:
            return text

        text = text.replace("\0", INVALID_BYTE_MARKER)
        if not self.num_replaced:
            self.first_replaced_line = self.line_number + text.count("\n", 0, text.index(INVALID_BYTE_MARKER))
        self.num_replaced += odd
        if self._num_chars >= BLOCK_CHARS:  # enough to judge by
            self.check_error_rate()
        return text.replace(INVALID_BYTE_MARKER, "\N{REPLACEMENT CHARACTER}")


codecs.register_error("marked", lambda error: (INVALID_BYTE_MARKER, cast("UnicodeDecodeError", error).end))


def check_encoding(name: str) -> None:
    """Refuse an encoding that Python does not know."""
    try:
        io.TextIOWrapper(io.BytesIO(), name or "utf-8")
    except LookupError:
        raise UsageError(
            f"--encoding {name}: there is no such encoding; cp1252 or utf-16-le are, for example"
        ) from None
