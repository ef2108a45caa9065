"""Parse events from the text logs of replica groups."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from launcher.common.events.event_types import Event
from launcher.common.timestamps import system_timezone, time_in
from launcher.tracking.logs.line_prefixes import TIMESTAMP_SEARCH_BYTES

#: Lines are truncated to this length before matching.
MAX_LINE_BYTES = 4096
#: Maximum number of characters in an event's text field.
MAX_TEXT_LENGTH = 500
#: Patterns, by event kind, for messages from Slurm and torchft's manager. These have no structured equivalent, so they
#: apply to every run. Named groups become event fields.
EXTERNAL_PATTERNS = {
    # A job step that is cancelled without a reason is ignored, because the launcher itself terminated that srun. Slurm
    # prefixes "error:" with the program name and, since 25.05, the time.
    "slurm_cancelled": r"error: \*\*\* (?:JOB|STEP(?=.* DUE TO (?!TASK))) \S+ ON (?P<host>\S+) CANCELLED AT "
    r"(?P<time>\S+)(?: DUE TO (?P<due>[A-Z ]+[A-Z]))?",
    "out_of_memory": r"(?P<text>Detected \d+ oom.kill event.*)",
    "kill_request": r"got kill request: (?P<text>.*)",
}
#: Every line that matches one of those patterns contains one of these keywords.
EXTERNAL_KEYWORDS = (b"error: *** ", b"kill event", b"got kill request")


class TextLogParser:
    """Extracts events from one replica group's text log with regular expressions."""

    def __init__(
        self, replica: int | None, patterns: Mapping[str, str], keywords: Sequence[bytes] = EXTERNAL_KEYWORDS
    ) -> None:
        """Prepare to parse the log of group ``replica``, with regular expressions by event kind.

        Only the lines with one of the ``keywords`` are matched, because searching for those is much faster.
        """
        self._replica = replica
        self._patterns = {kind: re.compile(regex) for kind, regex in patterns.items()}
        self._keywords = keywords
        self.latest_time = 0.0
        """Time of the latest line that has a timestamp."""

    def read(self, block: bytes) -> Iterator[Event]:
        """Yield the events in a block of complete lines."""
        return (event for _, event in self.read_lines(block))

    def read_lines(self, block: bytes, default_time: float = 0.0) -> Iterator[tuple[str, Event]]:
        """Yield each event with its line. Until the log has a timestamp, events need ``default_time``."""
        # Lines before the log's first timestamp are given that timestamp.
        self.latest_time = self.latest_time or time_in(block.decode(errors="replace")) or 0.0

        scanned = 0  # `latest_time` accounts for the lines before this offset.
        end = 0
        present = [re.escape(keyword) for keyword in self._keywords if keyword in block]
        keyword_filter = re.compile(b"|".join(present))
        while present and (match := keyword_filter.search(block, end)):
            start = block.rfind(b"\n", 0, match.start()) + 1
            end = block.find(b"\n", match.end())
            self.latest_time = self._time_before(block, scanned, start)
            scanned = start

            line = block[start : min(end, start + MAX_LINE_BYTES)].decode(errors="replace").strip()
            event = self._parse_line(line, time_in(line[:TIMESTAMP_SEARCH_BYTES]) or self.latest_time or default_time)
            if event is not None and event.t:
                yield line, event
        self.latest_time = self._time_before(block, scanned, len(block))

    def _time_before(self, block: bytes, scanned: int, end: int) -> float:
        """Return the last timestamp between two offsets, or else the latest known time."""
        while end > scanned:
            start = block.rfind(b"\n", 0, end - 1) + 1
            if t := time_in(block[start : min(end, start + TIMESTAMP_SEARCH_BYTES)].decode(errors="replace")):
                return t
            end = start
        return self.latest_time

    def _parse_line(self, line: str, stamp: float) -> Event | None:
        for kind, regex in self._patterns.items():
            match = regex.search(line)
            if match is None:
                continue

            captures = {name: text for name, text in match.groupdict().items() if text}
            t = time_in(captures.pop("time", ""), zone=system_timezone()) or stamp
            # A whole-second timestamp must not sort before an earlier line from the same second.
            if t == int(self.latest_time):
                t = self.latest_time
            fields = {name: _convert_field(name, text) for name, text in captures.items()}
            return Event(t=t, kind=kind, replica=self._replica, fields=fields)
        return None


def _convert_field(name: str, text: str) -> Any:
    if name == "committed":
        return text == "True"
    if name in ("rank", "step", "exit_code", "quorum_id"):
        return int(text)
    if name in ("loss", "tokens_per_second"):
        return float(text.replace(",", ""))
    return text[:MAX_TEXT_LENGTH]
