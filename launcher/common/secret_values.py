"""Replace the secrets in flags, configs and text with placeholders, and put them back.

``<tft-secret.NAME>`` refers to an entry of the run's private record (`launcher/run/run_secrets.py`). `OMITTED` stands
for a secret that cannot be restored. Whoever resumes a copy of the run must supply each secret again, so `is_secret`
accepts only some of the names that end in a word of `redaction.SECRET_WORD_PATTERN`.
"""

from __future__ import annotations

import json
import os
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from launcher.common.redaction import SECRET_NAME_PATTERN, URL_PASSWORD_PATTERN, map_strings

PLACEHOLDER_PREFIX = "<tft-secret"
OMITTED = f"{PLACEHOLDER_PREFIX}>"
PLACEHOLDER_PATTERN = re.compile(rf"{PLACEHOLDER_PREFIX}(?:\.([\w.-]+))?>")

#: Matches the names that may also denote a token of the vocabulary or the key of a record.
AMBIGUOUS_NAME_PATTERN = re.compile(r"(?i)(token|key)$")
#: Matches those of them that denote a credential, and those that never do.
CREDENTIAL_NAME_PATTERN = re.compile(r"(?i)(api|access|auth|private|secret|hub|hf|wandb)[_-]?(token|key)$")
DATA_NAME_PATTERN = re.compile(r"(?i)(^|[._-])(bos|eos|eot|pad|unk|sep|cls|mask|stop|text)[_-]?(token|key)$")
#: Matches a value that is a secret under an ambiguous name.
OPAQUE_VALUE_PATTERN = re.compile(r"[^\s<]{16,}")
#: Matches a value that is never a secret, such as a switch or the weight of a dataset.
PLAIN_VALUE_PATTERN = re.compile(r"(?i)|\d{1,4}(\.\d+)?|true|false|none")
#: A shorter secret is not searched for in other values, because it may be an ordinary word.
MIN_SEARCHED_CHARS = 12

#: Matches the labels in ``--name value``, ``name=value``, ``"name": "value"`` and ``Authorization: Bearer value``.
LABEL_PATTERN = re.compile(r"""(?<![\w.-])(?:--([\w.-]+) +(?!--)|([\w.-]+)=|"([\w.-]+)": *(?=")|(Bearer) )""")
LABELLED_VALUE_PATTERN = re.compile(r"""(?<=")[^"]*|(?<=')[^']*|[^\s"'&,;]*""")
#: Matches the labels that mark a secret in a header or a signed URL.
URL_LABEL_PATTERN = re.compile(r"(?i)bearer|sig|[\w-]*signature")

_TOML_STRING = r'''"""(?:\\.|[^\\])*?"{3,5}|\'\'\'.*?\'{3,5}|"(?:\\.|[^"\\\n])*"|'[^'\n]*\''''
TOML_TOKEN_PATTERN = re.compile(
    rf"\#(?P<comment>[^\n]*)|(?P<key>[\w-]+|\"[^\"\n]*\"|'[^'\n]*')[ \t]*=|(?P<string>{_TOML_STRING})", re.DOTALL
)


def is_secret(name: str, value: str) -> bool:
    """Return True if the flag, field or variable ``name`` holds a credential."""
    if not has_secret_name(name, value) or DATA_NAME_PATTERN.search(name):
        return False
    if AMBIGUOUS_NAME_PATTERN.search(name) and not CREDENTIAL_NAME_PATTERN.search(name):
        return bool(OPAQUE_VALUE_PATTERN.fullmatch(value))
    return True


def is_secret_variable(name: str, value: str) -> bool:
    """Return True if a variable holds a credential, and not the path of one."""
    return is_secret(name, value) and not os.path.isabs(value)


def has_secret_name(name: str, value: str) -> bool:
    """Return True if ``name`` may hold a credential. This is the rule for text that is only shown."""
    is_plain = PLAIN_VALUE_PATTERN.fullmatch(value) or PLACEHOLDER_PATTERN.fullmatch(value)
    return not is_plain and bool(SECRET_NAME_PATTERN.search(name.rpartition(".")[2]))


class SecretHider:
    """Replaces secrets with `OMITTED`, or moves them into ``table`` if that is given.

    The values in ``known`` and those of this process's secret variables are hidden wherever they occur.
    """

    def __init__(
        self,
        known: Sequence[Mapping[str, str]] = (),
        table: dict[str, str] | None = None,
        rule: Callable[[str, str], bool] = is_secret,
    ) -> None:
        self._table = table
        self._rule = rule
        variables = {name: value for name, value in os.environ.items() if is_secret_variable(name, value)}
        pairs = [pair for values in (variables, *known) for pair in values.items()]
        searched = {value: name for name, value in pairs if len(value) >= MIN_SEARCHED_CHARS}
        self._searched = sorted(searched.items(), key=lambda pair: -len(pair[0]))

    def replace(self, name: str, secret: str) -> str:
        """Return the placeholder of a string that is secret as a whole."""
        if not secret or PLACEHOLDER_PATTERN.fullmatch(secret):
            return secret
        if self._table is None:
            return OMITTED
        secret = reveal(secret, self._table)  # It may contain a shorter secret.
        key = re.sub(r"[^\w.-]", "_", name)
        while self._table.setdefault(key, secret) != secret:
            key += "_"
        return f"{PLACEHOLDER_PREFIX}.{key}>"

    def value(self, name: str, value: Any) -> Any:
        """Hide the secrets in a field's value, which may be a table or a list."""
        return map_strings(name, value, self._string)

    def shown(self, value: Any) -> Any:
        """Hide the secrets in a value that is only displayed."""
        return map_strings("", self.value("", value), lambda name, text: text.replace(OMITTED, "…"))

    def _string(self, name: str, text: str) -> str:
        return self.replace(name, text) if self._rule(name, text) else self.text(text)

    def words(self, words: Sequence[str]) -> tuple[str, ...]:
        """Hide the secrets in the arguments of a command."""
        hidden = []
        for previous, word in zip(["", *words], words, strict=False):
            option = re.fullmatch(r"--?([\w.-]+)", previous)
            assignment = re.fullmatch(r"(?s)([-+]*([\w.-]+)=)(.*)", word)
            if option and not word.startswith("--") and self._rule(option[1], word):
                hidden.append(self.replace(option[1], word))
            elif assignment:
                hidden.append(assignment[1] + self._string(assignment[2], assignment[3]))
            else:
                hidden.append(self.text(word))
        return tuple(hidden)

    def text(self, text: str) -> str:
        """Hide the secrets inside a string, such as a URL, a shell command or a message."""
        for secret, name in self._searched:
            if secret in text:
                text = text.replace(secret, self.replace(name, secret))
        text = URL_PASSWORD_PATTERN.sub(self._url_password, text)
        for label in reversed(list(LABEL_PATTERN.finditer(text))):
            name = "".join(filter(None, label.groups()))
            start = label.end() + text.startswith(("'", '"'), label.end())
            value = LABELLED_VALUE_PATTERN.match(text, start)
            if value and (self._rule(name, value[0]) or URL_LABEL_PATTERN.fullmatch(name)):
                text = text[:start] + self.replace(name, value[0]) + text[value.end() :]
        return text

    def _url_password(self, match: re.Match[str]) -> str:
        return match[1] + self.replace("password", match[0].removeprefix(match[1]))

    def toml(self, text: str, secrets: Mapping[str, str] | None = None) -> str:
        """Hide the secrets in a TOML file and its comments, and leave all other text unchanged.

        If the file is another run's copy, that run's ``secrets`` first replace its placeholders.
        """
        key = ""

        def convert(token: re.Match[str]) -> str:
            nonlocal key
            if token["comment"] is not None:
                return "#" + self.toml(token["comment"], secrets)
            if token["key"]:
                key = token["key"].strip("'\"")
                return token[0]
            try:
                value = tomllib.loads(f"value = {token[0]}")["value"]
            except tomllib.TOMLDecodeError:  # A comment may quote anything.
                return token[0]
            hidden = self._string(key, value if secrets is None else reveal(value, secrets))
            return token[0] if hidden == value else _toml_string(hidden)

        return TOML_TOKEN_PATTERN.sub(convert, text)


def _toml_string(value: str) -> str:
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")  # Only TOML requires this escape.


def reveal(value: Any, secrets: Mapping[str, str]) -> Any:
    """Restore the secrets in a string, table or list. One that ``secrets`` lacks becomes `OMITTED`."""

    def restore(name: str, text: str) -> str:
        return PLACEHOLDER_PATTERN.sub(lambda placeholder: secrets.get(placeholder[1], OMITTED), text)

    return map_strings("", value, restore)


def has_placeholder(value: object) -> bool:
    return bool(PLACEHOLDER_PATTERN.search(str(value)))
