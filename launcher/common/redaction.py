"""Define what a secret is called, and remove likely secrets from text that is about to be logged.

A false match costs nothing here, so the word may be anywhere in a label or in a variable's name. The hooks import this
module, so it must run on Python 3.10.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from typing import Any

#: Matches the words that mark a secret, but no part of ``tokenizer_path``, ``tokens_dir`` or ``monkey``.
SECRET_WORD_PATTERN = re.compile(
    r"secret|token(?!iz|is|s\w)|passw(?:or)?d|credentials?|(?:^|[_-]|api|access|private|secret)key"
    r"|webhook(?:[_-]?url)?|jwt",
    re.IGNORECASE,
)
SECRET_NAME_PATTERN = re.compile(rf"(?i)(?:{SECRET_WORD_PATTERN.pattern})$")
#: Matches the start of a URL and its password, which may contain an unescaped "@".
URL_PASSWORD_PATTERN = re.compile(r"(://[^\s/:]*:)[^\s/]+(?=@)")
#: Matches a variable that counts training tokens or names their files, such as ``MAX_TOKENS=1000000``.
TRAINING_TOKENS_PATTERN = re.compile(r"(?i)\w*tokens=([\d_.e]+[kmbt]?|\.*/.*)")
#: Shorter values are not redacted, because they would match ordinary text.
MIN_SECRET_CHARS = 6
#: Matches a value that its label marks as a secret, such as ``token=abc``.
LABELLED_SECRET_PATTERN = re.compile(rf"(?i)((?:signature|{SECRET_WORD_PATTERN.pattern})[\w-]*[=:]\s*)[^\s&]+")


def redact_secrets(text: str) -> str:
    text = URL_PASSWORD_PATTERN.sub(r"\1…", _redact_variables(text))
    return LABELLED_SECRET_PATTERN.sub(r"\1…", text)


def redact_config(config: Mapping[str, object]) -> dict[str, object]:
    """Return a copy of a nested configuration without its likely secrets."""
    return dict(map_strings("", config, _redact_field))


def _redact_field(name: str, value: str) -> str:
    if value and SECRET_NAME_PATTERN.search(name):
        return "…"
    if "://" in value:  # Elsewhere, a label may be a dataset with its weight, as in ``tokens:0.7``.
        return redact_secrets(value)
    return _redact_variables(value)


def _redact_variables(text: str) -> str:
    for name, value in os.environ.items():
        may_be_secret = SECRET_WORD_PATTERN.search(name) and len(value) >= MIN_SECRET_CHARS
        if may_be_secret and not TRAINING_TOKENS_PATTERN.fullmatch(f"{name}={value}"):
            text = text.replace(value, "…")
    return text


def map_strings(name: str, value: Any, convert: Callable[[str, str], str]) -> Any:
    """Convert each string in a table or list. ``convert`` also receives the name of its field."""
    if isinstance(value, Mapping):
        return {key: map_strings(str(key), each, convert) for key, each in value.items()}
    if isinstance(value, list | tuple):
        items = [map_strings(name, each, convert) for each in value]
        return items if isinstance(value, list) else tuple(items)
    return convert(name, value) if isinstance(value, str) else value
