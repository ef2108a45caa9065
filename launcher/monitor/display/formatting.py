"""Times, amounts and texts from logs, as people read them."""

from __future__ import annotations

import datetime
from collections.abc import Mapping

from launcher.common.output import strip_ansi

#: Characters that are shown of one text from a log.
MAX_TEXT_LENGTH = 600


def format_iso_time(t: float | None) -> str | None:
    """ISO 8601 with the zone, to the millisecond; None for None."""
    if t is None:
        return None
    return datetime.datetime.fromtimestamp(t).astimezone().isoformat(timespec="milliseconds")


#: Seconds after which the time of day alone could be that of another day.
SHOW_DATE_AFTER_SECONDS = 12 * 3600.0


def format_time(t: float, *, date: bool = False) -> str:
    """Local time of day, to the second; with ``date``, also the day."""
    return datetime.datetime.fromtimestamp(t).strftime("%Y-%m-%d %H:%M:%S" if date else "%H:%M:%S")


def format_duration(value: float) -> str:
    """A duration in the two units that say most."""
    if value < 59.95:
        return f"{max(0.0, value):.1f} s"

    whole = round(value)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"

    minutes = round(value / 60)
    if minutes < 48 * 60:
        return f"{minutes // 60} h {minutes % 60:02d} min"

    hours = round(value / 3600)
    return f"{hours // 24} d {hours % 24:02d} h"


def format_count(count: float) -> str:
    for size, word in (1e12, "trillion"), (1e9, "billion"), (1e6, "million"):
        if count >= size:
            return f"{count / size:.3g} {word}"
    return f"{count:,.0f}"


def format_step_breakdown(seconds: Mapping[str, float]) -> str:
    whole = sum(seconds.values())
    parts = sorted(seconds.items(), key=lambda part: -part[1])
    shares = [f"{name} {spent / whole:.0%}" for name, spent in parts if spent >= 0.01 * whole > 0]
    return f"{whole:.3g} s a step ({', '.join(shares)})"


def pluralize(count: int, thing: str) -> str:
    return f"{count:,} {thing}{'' if count == 1 else 's'}"


def sanitize_text(text: str) -> str:
    """``text`` from a log on one line, bounded, without what cannot be printed."""
    shown = "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in strip_ansi(text).strip())
    if len(shown) > MAX_TEXT_LENGTH:
        return shown[: MAX_TEXT_LENGTH - 1] + "…"
    return shown
