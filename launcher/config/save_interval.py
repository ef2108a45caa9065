"""Read ``checkpoint.interval``, which is a number of steps or a duration."""

from __future__ import annotations

import re
from typing import NamedTuple

from launcher.common.errors import UsageError

UNIT_SECONDS = {"h": 3600, "m": 60, "s": 1}
DURATION_PATTERN = re.compile("".join(rf"(?:(?P<{unit}>[0-9]{{1,9}}(?:\.[0-9]+)?){unit})?" for unit in UNIT_SECONDS))


class SaveInterval(NamedTuple):
    """How often a run saves. The field that does not apply is 0."""

    steps: int = 0
    seconds: float = 0.0


def parse_save_interval(value: object) -> SaveInterval:
    if type(value) is int and value > 0:
        return SaveInterval(steps=value)
    match = DURATION_PATTERN.fullmatch(str(value))
    seconds = sum(float(match[unit] or 0) * size for unit, size in UNIT_SECONDS.items()) if match else 0.0
    if not seconds:
        raise UsageError(
            f"checkpoint.interval must be at least 1 step, or a duration such as 90s, 30m or 1h30m, not {value!r}"
        )
    return SaveInterval(seconds=seconds)
