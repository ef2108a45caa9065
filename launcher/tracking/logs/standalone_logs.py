"""Read the log files of any torchft training job as they appear and grow, and correct their clock offsets."""

from __future__ import annotations

import math
import re
import statistics
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from itertools import islice
from pathlib import Path

from launcher.common.events.event_types import CommitEvent, Event, StepsEvent
from launcher.common.logs import ignore_errors
from launcher.common.system import call_with_timeout
from launcher.common.timestamps import time_in
from launcher.lighthouse.group_numbers import GroupNumbering
from launcher.lighthouse.log_parser import LighthouseLogParser
from launcher.tracking.logs.event_stream import EventSource, LogFile, replica_from_filename
from launcher.tracking.logs.line_reader import LineReader
from launcher.tracking.logs.log_discovery import FoundLogs, LogFinder, LogKind
from launcher.tracking.logs.text_logs import EXTERNAL_PATTERNS, TRAINING_PATTERNS, TextLogParser

#: Interval between searches for new logs.
SEARCH_INTERVAL_SECONDS = 2.0
#: Maximum number of steps or quorums that are compared per log, and minimum number of steps that must match the
#: lighthouse log. With a trainer that rarely requests a quorum, that log shows fewer steps and shows them late.
MAX_CLOCK_SAMPLES = 20
MIN_STEP_SAMPLES = 5
#: Clock offsets up to this size are ignored.
CLOCK_TOLERANCE_SECONDS = 5.0
#: The groups' logs may lag by this much on a network file system. After that, the lighthouse's steps replace theirs.
GROUP_LOG_DELAY_SECONDS = 30.0
#: The timestamp and marker are searched for in this many bytes at the start of a line.
_LINE_HEAD_BYTES = 200
_COMMIT = re.compile(rb"step (\d{1,15})\] should_commit=True")
_JOINED = re.compile(rb"reconfiguring for quorum_id=(\d{1,15})")


class StandaloneLogSource(EventSource):
    """Reads the lighthouse and trainer logs of any torchft job as one event stream, correcting clock offsets."""

    def __init__(self, lighthouse: Path | None, others: Sequence[Path]) -> None:
        """Prepare to read files, directories and patterns, which need not exist yet."""
        super().__init__()
        self._finder = LogFinder(lighthouse, others)
        self._found = FoundLogs([], {}, may_be_torchft=True)
        self._pending_search: Future[tuple[FoundLogs, dict[Path, float]]] | None = None
        self._searched_at = -math.inf
        self._log_files: dict[tuple[Path, LogKind], LogFile] = {}
        self._numbering = GroupNumbering()
        self._last_commit = 0.0
        """Time of the latest commit in a group's log."""

    def read_new_events(self, *, final: bool, training: Collection[int] | None = None) -> Iterator[Event]:
        """Yield the new events, and changes in the lighthouse's latest step and in the groups that wait for it."""
        self._poll_search(wait=final or self._searched_at == -math.inf)
        for event in super().read_new_events(final=final):
            if isinstance(event, CommitEvent):
                self._last_commit = max(self._last_commit, event.t)
            yield event

        self.missing_logs = {}
        for argument, error in self._found.errors.items():
            may_appear = isinstance(error, FileNotFoundError) and not final
            problems = self.missing_logs if may_appear else self.read_errors
            problems[str(argument)] = error.strerror or str(error)
        if not final:
            yield from self._lighthouse_changes()

    def _lighthouse_changes(self) -> Iterator[Event]:
        """Yield the lighthouses' news. The groups' logs take precedence for steps, because they also show pauses."""
        for log in self._logs:
            if isinstance(log.reader, LighthouseLogParser):
                for event in log.reader.trailing_changes():
                    groups_log_commits = event.t < self._last_commit + GROUP_LOG_DELAY_SECONDS
                    if not (isinstance(event, StepsEvent) and groups_log_commits):
                        yield event

    def _poll_search(self, *, wait: bool) -> None:
        """Search for logs in a thread if that is due, so that a slow listing does not delay the known logs."""
        is_due = wait or time.monotonic() >= self._searched_at + SEARCH_INTERVAL_SECONDS
        if self._pending_search is None and is_due:
            self._pending_search = call_with_timeout(self._search, 0.0)
        if self._pending_search is None or not (wait or self._pending_search.done()):
            return

        self._found, offsets = self._pending_search.result()
        self._pending_search = None
        self._searched_at = time.monotonic()
        self.clock_offsets = {**self.clock_offsets, **offsets}
        self._log_files = {log: self._log_files.get(log) or self._open_log(*log) for log in self._found.logs}
        self._logs = list(self._log_files.values())

    def _search(self) -> tuple[FoundLogs, dict[Path, float]]:
        """Find the logs, and estimate the clock offsets of the new ones."""
        found = self._finder.search()
        if _has_event_files(found):
            return found, {}
        lighthouses = [path for path, kind in found.logs if kind is not LogKind.GROUP_TEXT]
        new = [path for path, kind in found.logs if kind is LogKind.GROUP_TEXT and (path, kind) not in self._log_files]
        return found, estimate_clock_offsets(lighthouses, new)

    def _open_log(self, path: Path, kind: LogKind) -> LogFile:
        if kind is LogKind.LIGHTHOUSE_TEXT:
            return LogFile(path, LighthouseLogParser(self._numbering, hosts=True), clock_offset=0.0)
        if kind is LogKind.GROUP_TEXT:
            patterns = EXTERNAL_PATTERNS if _has_event_files(self._found) else EXTERNAL_PATTERNS | TRAINING_PATTERNS
            parser = TextLogParser(replica_from_filename(path), patterns, self._numbering)
            return LogFile(path, parser, self.clock_offsets.get(path, 0.0))
        return LogFile(path, clock_offset=0.0)

    def _validate_files(self) -> None:
        """Record the logs that have produced no events.

        They are read errors if no file is torchft output, so that unrelated files do not look like a healthy run.
        """
        with_events = {log.path for log in self._logs if log.has_events}
        silent = {str(log.path) for log in self._logs if log.path not in with_events} - self.read_errors.keys()
        if not with_events and not self._found.may_be_torchft:
            self.read_errors |= dict.fromkeys(silent, "the file contains no torchft output")
        elif not _has_event_files(self._found):  # Alongside event files, text logs are not expected to contain events.
            self.logs_without_events = sorted(path for path in silent if not path.endswith(".err"))


def _has_event_files(found: FoundLogs) -> bool:
    return any(kind is LogKind.GROUP_EVENTS for _, kind in found.logs)


# -- Clock offsets ---------------------------------------------------------------------------
# Machines may use different time zones or have incorrect clocks. Offsets are estimated from things that several logs
# record almost simultaneously: the lighthouse and the replica groups log the same quorum IDs, and all groups commit the
# same steps. Most trainers also request a quorum after each commit, so the lighthouse logs the next step then.


def estimate_clock_offsets(lighthouses: Sequence[Path], others: Sequence[Path]) -> dict[Path, float]:
    """Estimate how many seconds each log's clock is ahead of the lighthouse's.

    Small or unknown offsets are omitted. Without a lighthouse log, the reference is the first log with a commit.
    """
    commits = _first_number_times(others, _COMMIT)
    if lighthouses:
        quorums = _first_number_times(others, _JOINED)
        step_times = _lighthouse_times(lighthouses, commits, rb"\bstep: (%s),", offset=1)
        quorum_times = _lighthouse_times(lighthouses, quorums, rb"quorum_id: (%s),")
        offsets = _median_offsets(commits, step_times, min_samples=MIN_STEP_SAMPLES)
        offsets |= _median_offsets(quorums, quorum_times)
    else:
        reference = next((times for times in commits.values() if times), {})
        offsets = _median_offsets(commits, reference)
    return {path: seconds for path, seconds in offsets.items() if abs(seconds) > CLOCK_TOLERANCE_SECONDS}


def _median_offsets(
    times_by_log: Mapping[Path, Mapping[int, float]], reference: Mapping[int, float], min_samples: int = 1
) -> dict[Path, float]:
    """Return the median seconds by which each log is ahead of ``reference``."""
    offsets = {}
    for path, times in times_by_log.items():
        differences = [t - reference[number] for number, t in times.items() if number in reference]
        if len(differences) >= min_samples:
            offsets[path] = round(statistics.median(differences), 3)
    return offsets


def _first_number_times(paths: Sequence[Path], pattern: re.Pattern[bytes]) -> dict[Path, dict[int, float]]:
    """Return when each log recorded the first numbers that ``pattern`` captures."""
    return {path: dict(islice(_scan_numbers(path, pattern), MAX_CLOCK_SAMPLES)) for path in paths}


def _lighthouse_times(
    lighthouses: Sequence[Path], times_by_log: Mapping[Path, Mapping[int, float]], pattern: bytes, offset: int = 0
) -> dict[int, float]:
    """Return when the lighthouse first logged each number in ``times_by_log``.

    ``number + offset`` replaces the ``%s`` in ``pattern``, but the result is keyed by the original number.
    """
    wanted = {number + offset for times in times_by_log.values() for number in times}
    if not wanted:
        return {}
    regex = re.compile(pattern % b"|".join(b"%d" % number for number in sorted(wanted)))
    first_times: dict[int, float] = {}
    for path in lighthouses:
        for number, t in _scan_numbers(path, regex, b"Quorum! "):
            first_times.setdefault(number - offset, t)
            if len(first_times) == len(wanted):
                break
    return first_times


def _scan_numbers(path: Path, pattern: re.Pattern[bytes], marker: bytes = b"") -> Iterator[tuple[int, float]]:
    """Yield ``(number, time)`` for each match on a line with ``marker``.

    The timestamp and ``marker`` must be near the start of the line. `LogFile` reports the read errors.
    """
    with ignore_errors(OSError):
        for lines, _ in LineReader(path, is_standalone=True).read_blocks():
            for match in pattern.finditer(lines):
                start = lines.rfind(b"\n", 0, match.start()) + 1
                head = lines[start : min(start + _LINE_HEAD_BYTES, match.end())]
                if marker not in head:
                    continue
                if t := time_in(head.decode(errors="replace")):
                    yield int(match[1]), t
