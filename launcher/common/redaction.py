"""Remove likely secrets from text that is about to be logged."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

#: Matches the names of the environment variables whose values are redacted, but not TOKENIZER_PATH or TOKENS_DIR.
SECRET_NAME_PATTERN = re.compile(r"(?i)(secret|token(?!iz|is|s.)|passw(or)?d|credential|(_|api)key|webhook|jwt)")
#: Matches a variable that counts training tokens or names their files, such as ``MAX_TOKENS=1000000``.
TRAINING_TOKENS_PATTERN = re.compile(r"(?i)\w*tokens=([\d_.e]+[kmbt]?|\.*/.*)")
#: Shorter values are not redacted, because they would match ordinary text.
MIN_SECRET_CHARS = 6
#: Matches a value that its label marks as a secret, such as ``token=abc``.
LABELLED_SECRET_PATTERN = re.compile(
    r"(?i)((?:signature|credential|token|secret|password|api[_-]?key)[\w-]*[=:]\s*)[^\s&]+"
)
#: Matches the names of the config fields that contain a secret, but not ``tokenizer_path`` or ``max_tokens``.
SECRET_FIELD_PATTERN = re.compile(
    r"(?i)(secret|token|passw(or)?d|credentials?|(^|[_-]|api|access|private|secret)key|webhook([_-]?url)?|jwt)$"
)
#: Matches the start of a URL and its password, which may contain an unescaped "@".
URL_PASSWORD_PATTERN = re.compile(r"(://[^\s/:]*:)[^\s/]+(?=@)")


def redact_secrets(text: str) -> str:
    text = URL_PASSWORD_PATTERN.sub(r"\1…", _redact_variables(text))
    return LABELLED_SECRET_PATTERN.sub(r"\1…", text)


def redact_config(config: Mapping[str, object]) -> dict[str, object]:
    """Return a copy of a nested configuration without its likely secrets."""
    return {name: _redact_field(str(name), value) for name, value in config.items()}


def _redact_field(name: str, value: object) -> object:
    if isinstance(value, Mapping):
        return redact_config(value)
    if isinstance(value, list | tuple):
        return [_redact_field(name, each) for each in value]
    if not isinstance(value, str) or not value:
        return value
    if SECRET_FIELD_PATTERN.search(name):
        return "…"
    if "://" in value:  # Elsewhere, a label may be a dataset with its weight, as in ``tokens:0.7``.
        return redact_secrets(value)
    return _redact_variables(value)


def _redact_variables(text: str) -> str:
    for name, value in os.environ.items():
        is_secret = SECRET_NAME_PATTERN.search(name) and not TRAINING_TOKENS_PATTERN.fullmatch(f"{name}={value}")
        if is_secret and len(value) >= MIN_SECRET_CHARS:
            text = text.replace(value, "…")
    return text
