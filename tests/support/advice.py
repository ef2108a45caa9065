"""Extract the commands from a message, as a user who copies them would."""

from __future__ import annotations

import re

from launcher.common.errors import LAUNCHER
from tests.support.waiting import eventually


def commands_in(message: str) -> list[str]:
    """Return the shell commands in backticks, in order, with the launcher's command spelled ``launcher``."""
    quoted = [text.replace(LAUNCHER, "launcher", 1) for text in re.findall(r"`([^`]+)`", message)]
    quoted = [re.sub(r"^\S*python\S* -m ", "", text) for text in quoted]
    return [text for text in quoted if re.match(r"[a-z]+ ", text)]


def line_with(text, output):
    (line,) = [line for line in output.splitlines() if text in line]
    return line


def wait_for_line(text, folder, pattern):
    """Return the first line with ``text`` in the files that match a glob pattern."""

    def find():
        logs = [path.read_text() for path in folder.glob(pattern) if path.exists()]
        return next((line for log in logs for line in log.splitlines() if text in line), "")

    return eventually(find, 180, f"a line with {text!r}", interval=1)
