"""Read the log files of a run as they grow, and merge them into one stream of events."""

from __future__ import annotations

import heapq
import math
import os
import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from launcher.common.events import read_events
from launcher.common.events.event_types import Event
from launcher.common.logs import ignore_errors
from launcher.lighthouse.log_parser import LighthouseLogParser
from launcher.run.directory import CANCELLED_FILE, FINISHED_FILE
from launcher.tracking.logs.line_reader import LineReader
from launcher.tracking.logs.text_logs import EXTERNAL_PATTERNS, TextLogParser

#: The suffix that logrotate or a user adds to a rotated or compressed log.
_ROTATION_SUFFIX = re.compile(r"(?:[.-]\d+)*(?:\.(?:gz|bz2|xz))?$")

#: From this many replica groups on, a run is large: its files are read less often, because each read costs a metadata
#: request on a network file system.
LARGE_RUN_GROUPS = 16
#: Intervals between reads of a group's text logs in a large run, while the group is training and while it is not.
#: These logs only help to explain a failure.
TEXT_LOG_INTERVAL_SECONDS = 60.0
FAILED_TEXT_LOG_INTERVAL_SECONDS = 10.0


class LogPosition(NamedTuple):
    """How far a log was read. The replay cache stores the fields as a list, so their order must not change."""

    offset: int
    event_count: int
    latest_time: float
    """The time for a next line that has none."""


class LogFile:
    """One log file that is read incrementally and parsed into events."""

    def __init__(
        self, path: Path, reader: LighthouseLogParser | TextLogParser | None = None, *, is_standalone: bool = False
    ) -> None:
        """Prepare to parse ``path``.

        Args:
            reader: The parser for a text log, or None if the file contains JSON events.
            is_standalone: False for a file in a run directory, which is never checked for reversed line order.
        """
        self.path = path
        self.reader = reader
        self.has_events = False
        self.read_at = -math.inf
        """Time on the monotonic clock of the latest read that reached the end of the file."""
        self.replica = replica_from_filename(path) if isinstance(reader, TextLogParser) else None
        """The replica group whose text log this is, if any."""
        self.clock_offset = 0.0
        """Seconds by which `parse` has found the log's clock to be ahead, and has corrected it."""
        self._latest_time = 0.0
        self._lines = LineReader(path, is_standalone=is_standalone)
        self._event_count = 0
        self._events_to_skip = 0
        self._initial_offset = 0

    @property
    def position(self) -> LogPosition:
        latest_time = self.reader.latest_time if isinstance(self.reader, TextLogParser) else self._latest_time
        return LogPosition(max(self._lines.offset, self._initial_offset), self._event_count, latest_time)

    def continue_from(self, position: LogPosition) -> None:
        """Skip what an earlier process has read. Call this before the first read."""
        self._initial_offset = position.offset
        self._event_count = position.event_count
        self._latest_time = position.latest_time
        if isinstance(self.reader, LighthouseLogParser):  # Its state depends on all earlier lines.
            self._events_to_skip = position.event_count
            return
        self._lines = LineReader(self.path, position.offset)
        if self.reader is not None:
            self.reader.latest_time = position.latest_time

    def events(self, read_errors: dict[str, str]) -> Iterator[Event]:
        """Yield the new events, and store any error in ``read_errors``.

        Old routine events of a JSON log are thinned out.
        """
        try:
            for data, is_past in self._lines.read_blocks():
                for event in self.parse(data, is_past=is_past):
                    if self._events_to_skip:
                        self._events_to_skip -= 1
                        continue
                    self._event_count += 1
                    self.has_events = True
                    # Version 1.2 wrote events without a time when two processes wrote to the same lighthouse log line.
                    self._latest_time = event.t or self._latest_time
                    yield event if event.t else replace(event, t=self._latest_time)
            self.read_at = time.monotonic()
        except OSError as error:
            read_errors[str(self.path)] = error.strerror or str(error)

    def parse(self, block: bytes, *, is_past: bool) -> Iterator[Event]:
        return self.reader.read(block) if self.reader else read_events(block, is_past=is_past)


class EventSource:
    """A set of log files that are read together as one event stream."""

    def __init__(self, logs: Sequence[LogFile] = ()) -> None:
        self.read_errors: dict[str, str] = {}
        """Error messages from the latest read, keyed by path."""
        self.text_log_errors: dict[str, str] = {}
        """The errors of a run directory's text logs, which only help to explain a failure."""
        self.clock_offsets: Mapping[Path, float] = {}
        """Seconds by which each skewed log's clock is ahead of the monitor's."""
        self.logs_without_events: Sequence[str] = ()
        """Files that are readable but contain no events."""
        self.missing_logs: dict[str, str] = {}
        """The logs that may still appear, each with the reason why it was not found."""
        self.has_finished = False
        """Whether the run directory contains the marker file of a finished run."""
        self.has_cancel_marker = False
        """Whether the run directory contains the marker file of a cancelled run."""
        self._logs = list(logs)

    @property
    def expects_new_groups(self) -> bool:
        """Whether a lighthouse's text log shows a restart or a new connection after its latest quorum."""
        return any(isinstance(log.reader, LighthouseLogParser) and log.reader.expects_new_groups for log in self._logs)

    def read_new_events(self, *, final: bool, training: Collection[int] | None = None) -> Iterator[Event]:
        """Yield all new events in rough time order. Errors are stored in ``read_errors``.

        Args:
            final: Also yield the lighthouse events that would otherwise wait for the next quorum, such as the latest
                steps.
            training: In a large run, the groups that are training. The groups' text logs are then read only when they
                are due.
        """
        self.read_errors.clear()
        self.text_log_errors.clear()
        self._discover_files()
        logs = self._logs
        if training is not None and not final:
            logs = [log for log in logs if _is_due(log, training)]
        yield from heapq.merge(*(log.events(self._errors_of(log)) for log in logs), key=attrgetter("t"))
        if final:
            yield from self._trailing_events()

    def _errors_of(self, log: LogFile) -> dict[str, str]:
        """Return where an error in reading ``log`` is stored."""
        return self.read_errors

    def _trailing_events(self) -> Iterator[Event]:
        for log in self._logs:
            if isinstance(log.reader, LighthouseLogParser):
                yield from log.reader.trailing_events()

    def _discover_files(self) -> None:
        """Update the list of log files before each read. Subclasses override this."""


def _is_due(log: LogFile, training: Collection[int]) -> bool:
    """Return True if a large run's log should be read now."""
    if log.replica is None:
        return True
    interval = TEXT_LOG_INTERVAL_SECONDS if log.replica in training else FAILED_TEXT_LOG_INTERVAL_SECONDS
    return time.monotonic() - log.read_at >= interval


# -- Run directories -------------------------------------------------------------------------


class RunDirSource(EventSource):
    """Reads the logs in a run directory as one event stream, picking up new files on each read.

    Files are found by listing the directory, because a network file system can cache a failed lookup for a minute.
    """

    def __init__(self, folder: Path, positions: Mapping[str, LogPosition] | None = None) -> None:
        """Prepare to read the logs in ``folder``, from any ``positions`` by file name."""
        super().__init__()
        self._folder = folder
        self._initial_positions = dict(positions or {})
        self._names: set[str] | None = None
        """The previous listing."""

    @property
    def positions(self) -> dict[str, LogPosition]:
        return {log.path.name: log.position for log in self._logs}

    def count_unread_bytes(self) -> int:
        self._discover_files()
        unread = 0
        for log in self._logs:
            with ignore_errors(OSError):  # The next read reports the error.
                unread += log.path.stat().st_size - log.position.offset
        return unread

    def _errors_of(self, log: LogFile) -> dict[str, str]:
        return self.text_log_errors if is_text_log(log.path.name) else self.read_errors

    def _discover_files(self) -> None:
        """Update the list of logs, and check the marker files."""
        try:
            names = set(os.listdir(self._folder))
        except OSError as error:
            self.read_errors[str(self._folder)] = error.strerror or str(error)
            return

        if names == self._names:
            return
        self.has_finished = FINISHED_FILE in names
        self.has_cancel_marker = CANCELLED_FILE in names
        self._logs = [log for log in self._logs if log.path.name in names]  # Drop deleted files.

        new = names
        if self._names is not None:  # A newly rotated log was already read under its original name.
            new = {name for name in names - self._names if name == unrotated_name(name)}
        self._names = names
        for name in sorted(new, key=_log_sort_key):
            log = _make_log_file(self._folder / name)
            if log is None:
                continue
            if position := self._initial_positions.pop(name, None):
                log.continue_from(position)
            self._logs.append(log)


def _log_sort_key(name: str) -> tuple[int, str, bool]:
    """Sort logs in numeric order, with rotated parts first."""
    base_name = unrotated_name(name)
    return len(base_name), base_name, name == base_name


def _make_log_file(path: Path) -> LogFile | None:
    """Choose a parser by file name. Returns None if the file is not a log."""
    base_name = unrotated_name(path.name)
    if base_name.startswith("lighthouse."):
        return LogFile(path, None if base_name.endswith(".jsonl") else LighthouseLogParser())
    if base_name.endswith(".jsonl"):
        return LogFile(path)
    if is_text_log(base_name):
        return LogFile(path, TextLogParser(replica_from_filename(path), EXTERNAL_PATTERNS))
    return None


# -- File names ------------------------------------------------------------------------------


def unrotated_name(name: str) -> str:
    """Return a log's file name without rotation and compression suffixes."""
    return _ROTATION_SUFFIX.sub("", name)


def is_text_log(name: str) -> bool:
    """Return True for the output of a task in a run directory."""
    return unrotated_name(name).endswith((".out", ".err")) and not name.startswith("lighthouse.")


def is_event_log(path: Path) -> bool:
    return unrotated_name(path.name).endswith(".jsonl")


def replica_from_filename(path: Path) -> int | None:
    """Return a log's group number, such as 3 for ``tft-12_3.err``."""
    number = re.search(r"_(\d+)\.\w+$", unrotated_name(path.name))
    return int(number[1]) if number else None
