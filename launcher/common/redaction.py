"""Remove likely secrets from text that is about to be logged."""

from __future__ import annotations

import os
import re

#: Matches the names of the environment variables whose values are redacted.
SECRET_NAME_PATTERN = re.compile(r"(?i)(secret|token|password|credential|_key|webhook|jwt)")
#: Shorter values are not redacted, because they would match ordinary text.
MIN_SECRET_CHARS = 6
#: Matches a value that its label marks as a secret, such as ``token=abc``.
LABELLED_SECRET_PATTERN = re.compile(
    r"(?i)((?:signature|credential|token|secret|password|api[_-]key)[\w-]*[=:]\s*)[^\s&]+"
)


def redact_secrets(text: str) -> str:
    for name, value in os.environ.items():
        if SECRET_NAME_PATTERN.search(name) and len(value) >= MIN_SECRET_CHARS:
            text = text.replace(value, "…")
    return LABELLED_SECRET_PATTERN.sub(r"\1…", text)
