"""Format times, counts and log text for display."""

from __future__ import annotations

import datetime
import re
import textwrap
from collections.abc import Mapping

from launcher.common.output import strip_ansi

#: Maximum number of characters shown of a string from a log.
MAX_TEXT_LENGTH = 600
#: Matches a cause whose detail names the failed process before its error (`launcher/node/exit_diagnosis.py`).
_PROCESS_BEFORE_ERROR = re.compile(r"[^:]+: (?P<process>rank \d+ [^:]*(?:code \d+|failed|by SIG\w+)): (?P<error>.+)")


def format_iso_time(t: float | None) -> str | None:
    if t is None:
        return None
    return datetime.datetime.fromtimestamp(t).astimezone().isoformat(timespec="milliseconds")


#: Age in seconds beyond which a time of day is ambiguous without its date.
SHOW_DATE_AFTER_SECONDS = 12 * 3600.0


def format_time(t: float, *, date: bool = False) -> str:
    return datetime.datetime.fromtimestamp(t).strftime("%Y-%m-%d %H:%M:%S" if date else "%H:%M:%S")


def format_duration(value: float) -> str:
    """Format seconds as in ``4.2 s``, ``3 min 05 s`` or ``3 d 04 h``."""
    if value < 59.95:
        return f"{max(0.0, value):.1f} s"

    total = round(value)
    if total < 3600:
        return f"{total // 60} min {total % 60:02d} s"

    minutes = round(value / 60)
    if minutes < 48 * 60:
        return f"{minutes // 60} h {minutes % 60:02d} min"

    hours = round(value / 3600)
    return f"{hours // 24} d {hours % 24:02d} h"


def format_count(count: float) -> str:
    """Format a count as in ``12,345`` or ``1.23 billion``."""
    for size, word in (1e12, "trillion"), (1e9, "billion"), (1e6, "million"):
        if count >= 1e6 and float(f"{count:.3g}") >= size:
            return f"{count / size:.3g} {word}"
    return f"{count:,.0f}"


def format_bytes(size: int) -> str:
    return f"{size / 1e9:,.0f} GB" if size >= 1e10 else f"{max(1, size / 1e6) if size else 0:,.0f} MB"


def format_step_breakdown(seconds: Mapping[str, float]) -> str:
    """Format a step time with the share of each phase, largest first."""
    total = sum(seconds.values())
    parts = sorted(seconds.items(), key=lambda part: -part[1])
    shares = [f"{name} {spent / total:.0%}" for name, spent in parts if spent >= 0.01 * total > 0]
    return f"{total:.3g} s per step ({', '.join(shares)})"


def pluralize(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def sanitize_text(text: str) -> str:
    """Make log text safe and short enough to print on one line."""
    return shorten(printable(strip_ansi(text).strip()), MAX_TEXT_LENGTH)


def printable(line: str) -> str:
    """Remove or replace a line's ANSI codes and unprintable characters."""
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in strip_ansi(line).expandtabs())


def shorten(text: str, width: int) -> str:
    """Cut text to ``width``, preferably at a word boundary."""
    if len(text) <= width:
        return text
    boundary = text.rfind(" ", 0, width - 1)
    return f"{text[:boundary]} …" if boundary >= width // 3 else f"{text[: width - 1]}…"


def wrap_text(text: str, width: int, max_lines: int | None = None, indent: str = "") -> list[str]:
    """Wrap text into at most ``max_lines`` lines.

    A command in backticks stays on one line if it fits, and otherwise gets backslashes, so that it can be pasted.
    """
    space = width - len(indent)

    def protect_spaces(match: re.Match[str]) -> str:
        command = match[0]
        if len(command) <= space:
            return command.replace(" ", "\0")
        words = re.sub(r"'[^']*'", lambda quoted: quoted[0].replace(" ", "\0"), command)
        parts = textwrap.wrap(words, max(1, space - 2), break_long_words=False, break_on_hyphens=False)
        return "\0\\ ".join(part.replace(" ", "\0") for part in parts)

    long_word = rf"\S{{{space},}}"
    text = re.sub(long_word, lambda word: word[0].replace(",", ", "), text)
    text = re.sub(r"\(?`[^`]+`\S*", protect_spaces, text)
    lines = textwrap.wrap(
        text, width, subsequent_indent=indent, break_on_hyphens=False, max_lines=max_lines, placeholder=" …"
    )
    return [line.replace("\0", " ") for line in lines]


def lead_with_error(cause: str) -> str:
    """Move the exception to the front of an incident's cause."""
    match = _PROCESS_BEFORE_ERROR.fullmatch(sanitize_text(cause))
    return f"{match['error']} [{match['process']}]" if match else cause


def extract_error(cause: str) -> str:
    """Return the exception in an incident's cause, or "" if it has none."""
    match = _PROCESS_BEFORE_ERROR.fullmatch(sanitize_text(cause))
    return match["error"] if match else ""
