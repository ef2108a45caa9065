"""Shows the line of a TOML file that cannot be read, and says what is mostly wrong with such a line."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

#: What people type who know Python, YAML or Windows better, and what TOML wants. The first that fits a line counts.
SYNTAX_HINTS = {
    r"^\s*(```|~~~)": "this mark is of a text around the file: delete it",
    r"[\u00a0\u2007\u202f\u200b\ufeff]": (
        "it has a space that is no usual one, as copied from a web page: type the line again"
    ),
    r"[\u2018-\u201f\u00ab\u00bb]": 'the quotes must be "straight ones"',
    r"^\s*\[[^\]]*$": "the name of a section ends with ]",
    r"^\s*[\w.-]+\s*:\s*(#.*)?$": "the name of a section is in brackets: [training]",
    r"^\s*[\w.-]+\s*:": "a name and its value have = between them, and no colon",
    r"^\s*[\w.-]+\s+[^=\s]": "a name and its value have = between them",
    r"=\s*(#.*)?$": "the value is missing",
    r"=\s*(True|False|TRUE|FALSE)\b": "true and false are written in small letters",
    r"=\s*(yes|no|on|off)\b": "yes and no are written true and false",
    r"=\s*(None|null|nil|~)\s*(#.*)?$": "TOML has no empty value: delete the line",
    r"=\s*[+-]?\d+,\d": "a number has no comma: write 0.5, or 10000",
    r"=\s*[+-]?(\.\d|\d+\.(\D|$))": "a number has digits before and after its point: 0.5",
    r"=\s*[+-]?0\d": "a number does not begin with 0",
    r'=\s*"[^"]*\\': r"in double quotes, \ begins a special character: write the text in 'single quotes'",
    r"""=\s*("[^"]*|'[^']*)$""": "the text has no end: close it with the quote with which it begins",
    r"=\s*[\[`]?\s*[A-Za-z_./~]": 'a text needs quotes, such as "debug"',
    r"[;,]\s*(#.*)?$": "nothing follows a value: delete the last character",
    r"\s(//|--)": "a comment begins with #",
    r"""=\s*("[^"]*"|'[^']*')\s*[^#\s"']""": (
        "the text ends at its second quote: if it has quotes in it, write 'single quotes' around it"
    ),
    r"=\s*[^\s\"[{]\S*\s+\S": "nothing may follow a value but a comment, which begins with #",
}
#: A whole text in its quotes.
QUOTED_STRING = re.compile(r"""\"(?:[^"\\]|\\.)*\"|'[^']*'""")
#: Fields whose texts are paths end so.
PATH_KEY_SUFFIXES = ("path", "folder", "dataset")


def explain(text: str, error: tomllib.TOMLDecodeError) -> str:
    """What is wrong with a file that is no TOML, by all of its text and what the standard library says."""
    words = re.sub(r" \(at .*\)$", "", str(error))
    lines = text.splitlines()
    place = re.search(r"\(at line (\d+),", str(error))
    number = min(int(place[1]) if place else len(lines), len(lines))
    if place is None:  # the library has looked for the end of a text until the end of the file
        number = next((number for number, line in enumerate(lines, 1) if has_unmatched_quote(line)), number)
    if words == "Unclosed array":  # that is seen in a line after it
        number = max(number for number, line in enumerate(lines[:number], 1) if "[" in line)
    line = lines[number - 1].strip() if lines else ""

    if "Cannot overwrite" in words or "Cannot declare" in words:
        reason = "this name was there before: each may be there once"
    else:
        usual = (
            "a quotation mark is missing: a text has one before it, and one after it"
            if has_unmatched_quote(line)
            else words
        )
        reason = next((reason for form, reason in SYNTAX_HINTS.items() if re.search(form, lines[number - 1])), usual)
    return f"line {number}: {line[:100]}  <- {reason}"


def has_unmatched_quote(line: str) -> bool:
    """Whether a text in a line has only one of its two quotes."""
    rest = QUOTED_STRING.sub("", line).partition("#")[0]
    return '"' in rest or "'" in rest


def find_misescaped_paths(values: Mapping[str, Any], before: str = "") -> Iterator[tuple[str, str]]:
    """Fields with a path such as "D:\\texts", in which TOML reads a tab, and what to do."""
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from find_misescaped_paths(value, f"{before}{key}.")
        elif (
            isinstance(value, str) and key.endswith(PATH_KEY_SUFFIXES) and (special := re.search(r"[\x00-\x1f]", value))
        ):
            reason = (
                f"{key} has the special character {special[0]!r}, because of double quotes: write the path in "
                "'single quotes'"
            )
            yield f"{before}{key}", reason


def field_line_number(text: str, name: str) -> int:
    """Number of the line that sets a field, such as ``training.steps``; 0 if that is not known."""
    section = ""
    for number, line in enumerate(text.splitlines(), 1):
        if heading := re.match(r"\s*\[([^\[\]]+)\]", line):
            section = f"{heading[1].strip()}."
            if section == f"{name}.":
                return number
        elif (setting := re.match(r"\s*([\w.-]+)\s*=", line)) and f"{section}{setting[1]}" == name:
            return number
    return 0
