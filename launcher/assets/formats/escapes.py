r"""Decode backslash escapes in text, such as ``\n`` for a newline and ``\u00fc`` for ü."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator

ESCAPED_CHARS = {r"r\n": "\n", "n": "\n", "r": "\n", "t": "\t"}
#: Matches an escape. Consecutive `\u` escapes match together because they may form a surrogate pair. Unknown escapes,
#: such as `\d`, do not match.
ESCAPE_PATTERN = re.compile(r"(?:\\u[0-9a-fA-F]{4})+|\\(r\\n|[nrt\"'/\\])")
#: Matches a possibly incomplete escape at the end of a block, including the first half of a surrogate pair.
PARTIAL_ESCAPE_PATTERN = re.compile(
    r"(?<!\\)(?:\\\\)*((?:\\u[dD][89abAB][0-9a-fA-F]{2})?(?:\\(?:u[0-9a-fA-F]{0,3}|r\\?)?)?)\Z"
)


def unescape_stream(parts: Iterable[str]) -> Iterator[str]:
    """Decode the backslash escapes in text blocks, even across block boundaries."""
    rest = ""
    for part in parts:
        text = rest + part
        partial = PARTIAL_ESCAPE_PATTERN.search(text)
        end = partial.start(1) if partial else len(text)
        rest = text[end:]
        yield ESCAPE_PATTERN.sub(_decode_escape, text[:end])
    yield ESCAPE_PATTERN.sub(_decode_escape, rest)


def _decode_escape(match: re.Match[str]) -> str:
    escaped = match[1]
    return ESCAPED_CHARS.get(escaped, escaped) if escaped else str(json.loads(f'"{match[0]}"'))
