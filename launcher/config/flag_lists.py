"""Select, deduplicate and read torchtitan flags by field. Unlike torchtitan's parser, this takes no noticeable time."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from launcher.config.ignored_fields import fields_set_by

#: The only field for which torchtitan uses the first flag instead of the last.
CONFIG_MODULE_FIELD = "job.custom_config_module"
#: The two ways to give a run's length. The last flag for either one applies.
LENGTH_FIELDS = STEPS_FIELD, TOKENS_FIELD = "training.steps", "training.tokens"
_NEGATION = re.compile(r"\.no_(?=\w+$)")


def split_flags(flags: Sequence[str]) -> list[tuple[str, list[str]]]:
    """Return the field of each flag, with the flag and any separate values."""
    groups: list[tuple[str, list[str]]] = []
    for argument, name in zip(flags, fields_set_by(flags), strict=True):
        if name or not groups:
            groups.append((_NEGATION.sub(".", name), []))
        groups[-1][1].append(argument)
    return groups


def flags_by_field(flags: Sequence[str]) -> dict[str, list[str]]:
    """Map each field to its effective flag, followed by any separate values, in the order of those flags."""
    by_field: dict[str, list[str]] = {}
    for name, arguments in split_flags(flags):
        if name != CONFIG_MODULE_FIELD or name not in by_field:
            by_field.pop(name, None)
            by_field[name] = arguments
    return by_field


def effective_flags(flags: Sequence[str], without: Collection[str] = ()) -> list[str]:
    """Deduplicate ``flags`` by field, omitting the fields in ``without``."""
    return [argument for name, group in flags_by_field(flags).items() if name not in without for argument in group]


def flag_value(arguments: Sequence[str]) -> str | bool:
    """Return the unparsed value of one entry of `flags_by_field`, or the state of a switch."""
    _, has_value, value = arguments[0].partition("=")
    if has_value or len(arguments) > 1:
        return value if has_value else arguments[1]
    return not _NEGATION.search(fields_set_by(arguments)[0])


def flatten_fields(sections: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, value in sections.items():
        values |= flatten_fields(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return values


def is_positional(word: str, earlier_flags: Sequence[str]) -> bool:
    """Return True if ``word`` is neither a flag nor the value of the preceding flag."""
    if word.startswith("-"):
        return False
    if not earlier_flags:
        return True
    follows_file_flag = earlier_flags[-1].endswith(("file", "path", "description"))
    return word.lower().endswith((".toml", ".yaml", ".yml")) and not follows_file_flag
