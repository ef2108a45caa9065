"""Strip color codes and the line prefixes that log collectors add.

Supports journalctl, kubectl, Docker, container runtimes and Grafana. The parsers skip any other prefix.
"""

from __future__ import annotations

import contextlib
import functools
import io
import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from launcher.common.output import ANSI_ESCAPE
from launcher.common.timestamps import time_in

_ANSI_ESCAPES = re.compile(ANSI_ESCAPE.pattern.encode())
_TIMESTAMP = rb"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d"
_ZONE = rb"(?:Z|[+-]\d\d:?\d\d)"
#: A log collector's prefix, which contains a timestamp.
_TIMESTAMP_PREFIX = re.compile(
    rb"\d{13}\t"  # Grafana
    # kubectl or docker with timestamps, or a container runtime. "P" marks a line that continues in the next one.
    rb"|(?P<exact>" + _TIMESTAMP + rb"\.\d{1,9}" + _ZONE + rb")[ \t](?:std(?:out|err) (?P<part>[PF]) )?"
    # journalctl, in its short format or with a full date
    rb"|(?:(?P<short>[A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d(?:\.\d+)?)|(?:[A-Z][a-z]{2} )?(?P<journal>"
    + _TIMESTAMP + _ZONE + rb"?)(?P<utc> UTC)?(?: [A-Z]{3,5})?) [\w.-]+ [^\s:\[]+(?:\[\d+\])?: "
)  # fmt: skip
#: Number of lines at the start of a block that are checked for timestamp prefixes.
_DETECTION_LINES = 30
DAY_SECONDS = 86400
#: UTC offsets change only on a quarter-hour boundary.
QUARTER_HOUR_SECONDS = 900
#: The timestamp is searched for in this many bytes at the start of a line.
TIMESTAMP_SEARCH_BYTES = 200
#: How far timestamps may normally go backward between lines, for example when several processes share a log.
MAX_REORDER_SECONDS = 60


class PrefixStripper:
    """Strips color codes and the line prefixes of log collectors (journalctl, Docker) from one log, block by block."""

    def __init__(self, modified_at: float) -> None:
        """Store the log's mtime, which supplies the year for journalctl's short timestamps."""
        self._modified_at = modified_at
        self._has_prefixes = False
        self._partial_line = b""
        """The start of a line that continues in the next log entry."""
        self._latest_time = 0.0
        """The most recently parsed timestamp."""

    def __call__(self, block: bytes) -> bytes:
        """Strip a block's color codes and prefixes, keeping useful timestamps.

        A split line is held back until its continuation arrives.
        """
        block = self._strip_block(block)
        last_line = block[block.rfind(b"\n", 0, -1) + 1 :]
        start = self._latest_time or _parse_line_time(block)
        end = _parse_line_time(last_line) or self._latest_time

        # When daylight saving time ends, one hour occurs twice. Check each line only if the UTC offset may change.
        start_offset = _utc_offset(start // QUARTER_HOUR_SECONDS, fold=0)
        end_offset = _utc_offset(end // QUARTER_HOUR_SECONDS, fold=1)
        if start_offset == end_offset:
            self._latest_time = end
            return block
        self._latest_time = start
        return b"".join(map(self._disambiguate_dst, io.BytesIO(block)))

    def _disambiguate_dst(self, line: bytes) -> bytes:
        """Prepend a UTC timestamp to a line in DST's repeated hour."""
        t = _parse_line_time(line)
        has_jumped_back = t != 0 and t < self._latest_time - MAX_REORDER_SECONDS
        if has_jumped_back and _has_local_time(line):
            second = datetime.fromtimestamp(t).replace(fold=1).timestamp()
            if second > t:
                t = second
                line = datetime.fromtimestamp(t, UTC).isoformat().encode() + b" " + line
        self._latest_time = max(self._latest_time, t)
        return line

    def _strip_block(self, block: bytes) -> bytes:
        """Remove color codes and prefixes."""
        if b"\x1b" in block:
            block = _ANSI_ESCAPES.sub(b"", block)
        if not self._has_prefixes:
            first = block.split(b"\n", _DETECTION_LINES)[:_DETECTION_LINES]
            self._has_prefixes = any(_TIMESTAMP_PREFIX.match(line) or line.startswith(b'{"log":') for line in first)
        if not self._has_prefixes:
            return block
        return b"".join(self._strip_and_join_lines(block))

    def _strip_and_join_lines(self, block: bytes) -> Iterator[bytes]:
        """Yield lines without their prefixes, joining those that were split."""
        for raw_line in io.BytesIO(block):
            stamp, line, is_partial = self._split_prefix(_decode_docker_line(raw_line))
            line = (self._partial_line or stamp) + line
            if is_partial:
                self._partial_line = line.rstrip(b"\n")
            else:
                self._partial_line = b""
                yield line

    def _split_prefix(self, line: bytes) -> tuple[bytes, bytes, bool]:
        """Return a line's prefix timestamp, its text, and whether it is partial."""
        stamp = b""
        is_partial = False
        while match := _TIMESTAMP_PREFIX.match(line):
            line = line[match.end() :]
            is_partial = match["part"] == b"P"
            is_from_journal = match["journal"] or match["short"]
            if match["exact"]:  # This timestamp has a time zone, which the line's own may lack.
                stamp = match["exact"] + b" "
            elif is_from_journal and time_in(_line_head(line)) is None:
                clock = match["journal"] or self._add_year(match["short"])
                stamp = clock.replace(b" ", b"T") + (b"Z " if match["utc"] else b" ")
        return stamp, line, is_partial

    def _add_year(self, short: bytes) -> bytes:
        """Convert ``Nov 20 15:20:41`` to ISO format, taking the year from the log's mtime."""
        modified_year = datetime.fromtimestamp(self._modified_at).year
        for year in (modified_year, modified_year - 1):
            with contextlib.suppress(ValueError):  # February 29 does not exist in every year.
                time = datetime.strptime(f"{year} {short[:15].decode()}", "%Y %b %d %H:%M:%S")
                if time.timestamp() < self._modified_at + DAY_SECONDS:
                    return time.isoformat().encode()
        return b""


def _parse_line_time(line: bytes) -> float:
    return time_in(_line_head(line)) or 0.0


def _has_local_time(line: bytes) -> bool:
    """Return True if the line's time depends on the local time zone."""
    head = _line_head(line)
    return time_in(head) != time_in(head, utc=True)


def _line_head(line: bytes) -> str:
    return line[:TIMESTAMP_SEARCH_BYTES].decode(errors="replace")


@functools.cache
def _utc_offset(quarter: float, fold: int) -> timedelta | None:
    """Return the local UTC offset in the given quarter hour since the epoch.

    If that local time occurs twice, ``fold`` selects the first (0) or second (1) occurrence.
    """
    return datetime.fromtimestamp(quarter * QUARTER_HOUR_SECONDS).replace(fold=fold).astimezone().utcoffset()


def _decode_docker_line(line: bytes) -> bytes:
    """Convert a Docker JSON entry to the container runtime format."""
    if not line.startswith(b'{"log":'):
        return line
    try:
        entry = json.loads(line)
        text = str(entry["log"])
        part = "F" if text.endswith("\n") else "P"  # "P": a long line continues in the next entry.
        return f"{entry['time']} stderr {part} {text.removesuffix(chr(10))}\n".encode()
    except (ValueError, KeyError, TypeError):
        return line
