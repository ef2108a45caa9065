r"""Texts in which a program has written characters as escapes: ``\n`` for a line end, and ``\u00fc`` for ü."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator

ESCAPED_CHARS = {r"r\n": "\n", "n": "\n", "r": "\n", "t": "\t"}
#: An escape: several `\u` may be one character. What is none, such as `\d`, stays.
ESCAPE_PATTERN = re.compile(r"(?:\\u[0-9a-fA-F]{4})+|\\(r\\n|[nrt\"'/\\])")
#: The beginning of one at the end of a part. Of a character such as 🙂, this may be the first half.
PARTIAL_ESCAPE_PATTERN = re.compile(
    r"(?<!\\)(?:\\\\)*((?:\\u[dD][89abAB][0-9a-fA-F]{2})?(?:\\(?:u[0-9a-fA-F]{0,3}|r\\?)?)?)\Z"
)


def unescape_stream(parts: Iterable[str]) -> Iterator[str]:
    """The parts of a text with the characters that are meant."""
    rest = ""
    for part in parts:
        text = rest + part
        cut = PARTIAL_ESCAPE_PATTERN.search(text)
        end = cut.start(1) if cut else len(text)
        rest = text[end:]
        yield ESCAPE_PATTERN.sub(_decode_escape, text[:end])
    yield ESCAPE_PATTERN.sub(_decode_escape, rest)


def _decode_escape(match: re.Match[str]) -> str:
    sign = match[1]
    return ESCAPED_CHARS.get(sign, sign) if sign else str(json.loads(f'"{match[0]}"'))
