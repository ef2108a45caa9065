"""Expand the variables in a value that no shell has processed, and reject all other shell syntax."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from launcher.config.settings import split_flag_entries

#: Matches an escaped character, ``$HOME``, ``${HOME}``, ``${HOME:-/home/me}``, or the start of any other expansion.
EXPANSION_PATTERN = re.compile(
    r"\\(?P<escaped>[$`])"
    r"|\$(?P<bare>[A-Za-z_]\w*)"
    r"""|\$\{(?P<braced>[A-Za-z_]\w*)(?:(?P<operator>:?-)(?P<default>[^${}`'"\\]*))?\}"""
    r"|(?P<unsupported>\$[({$]|`)",
    re.ASCII,
)
#: The settings whose value is a list of words, which users paste from job scripts.
WORD_SETTINGS = ("flags", "resume_args", "sbatch_flags", "idle_flags", "modules")
#: Matches quoted or escaped text, a backslash that continued a line, or the start of a comment. YAML may have replaced
#: the newline after the backslash with a space.
PASTED_SYNTAX_PATTERN = re.compile(
    r"""'[^']*'|"(?:\\.|[^"\\])*"|(?P<backslash>\\(?=[ \t]*(?:\n|\Z)|\s+--)|(?<!\S)\\\s)|\\.|(?P<comment>(?<!\S)#)""",
    re.DOTALL,
)


def expand_variables(raw: Any, env: Mapping[str, str]) -> Any:
    """Expand the variables in a string, list or dict completely, or raise ValueError.

    The values of a dict can refer to its earlier keys.
    """
    if isinstance(raw, dict):
        scope, expanded = dict(env), {}
        for name, text in raw.items():
            expanded[name] = expand_variables(text, scope)
            if isinstance(text, str):
                scope[name] = expanded[name]
        return expanded
    if isinstance(raw, list):
        return [expand_variables(item, env) for item in raw]
    return EXPANSION_PATTERN.sub(lambda match: _expansion(match, env), raw) if isinstance(raw, str) else raw


def _expansion(match: re.Match[str], env: Mapping[str, str]) -> str:
    if match["escaped"]:
        return match["escaped"]
    if syntax := match["unsupported"]:
        raise ValueError(
            f"{syntax} is shell syntax, of which only $NAME, ${{NAME}} and ${{NAME:-literal}} are supported; write the "
            f"literal value, or export it under another name. For a literal {syntax[0]}, write \\{syntax[0]}"
        )

    name = match["bare"] or match["braced"]
    if value := env.get(name):
        return value
    # Without the colon, a shell keeps an empty value.
    if match["operator"] == ":-" or (match["operator"] and name not in env):
        return match["default"]
    raise ValueError(
        f"${name} is empty or not set; export it, or write the literal value. (A job's variables exist only on its "
        r"nodes.) For a literal dollar sign, write \$"
    )


def reject_pasted_syntax(name: str, value: Any) -> None:
    """Raise ValueError if a setting's words contain a line continuation or a comment, which would become arguments."""
    if name not in WORD_SETTINGS:
        return
    for text in value if isinstance(value, list) else [value]:
        if not isinstance(text, str):
            continue
        found = {match.lastgroup for match in PASTED_SYNTAX_PATTERN.finditer(text)}
        if "backslash" in found:
            raise ValueError("a backslash does not continue a line here; delete the one at the end of each line")
        is_single_word = isinstance(value, list) and "comment" in found and split_flag_entries([text]) == [text]
        if "comment" in found and not is_single_word:
            raise ValueError(
                "# does not start a comment here; delete the comment. Quote a value that starts with #, or write it as "
                "--flag=#value"
            )
