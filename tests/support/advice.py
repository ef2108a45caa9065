"""Extract the commands from a message, as a user who copies them would."""

from __future__ import annotations

import re

from launcher.common.errors import LAUNCHER


def commands_in(message: str) -> list[str]:
    """Return the shell commands in backticks, in order, with the launcher's command spelled ``launcher``."""
    quoted = [text.replace(LAUNCHER, "launcher", 1) for text in re.findall(r"`([^`]+)`", message)]
    quoted = [re.sub(r"^\S*python\S* -m ", "", text) for text in quoted]
    return [text for text in quoted if re.match(r"[a-z]+ ", text)]
