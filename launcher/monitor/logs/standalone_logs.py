"""Single log files of anybody's training with torchft: which is which, and how far their clocks are apart."""

from __future__ import annotations

import contextlib
import re
import statistics
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path

from launcher.common.events import Event
from launcher.common.timestamps import time_in
from launcher.lighthouse.group_numbers import GroupNumbering
from launcher.lighthouse.log_parser import LighthouseLogParser
from launcher.monitor.logs.event_stream import EventSource, LogFile, is_event_log, replica_from_filename
from launcher.monitor.logs.line_reader import LineReader
from launcher.monitor.logs.text_logs import EXTERNAL_PATTERNS, TRAINING_PATTERNS, TextLogParser

#: What every log of torchft and every file of events has somewhere.
_TORCHFT_MARKER = re.compile(rb'torchft|should_commit=|^\{"t":')
#: What only a lighthouse says, or the supervisor of ours.
_LIGHTHOUSE_MARKER = re.compile(rb'torchft::lighthouse\]|Quorum! Quorum \{|"kind":"(?:membership|listening)"')
#: What only a trainer says.
_TRAINER_MARKER = re.compile(rb"should_commit=|\[titan\]|torchft.manager|torchft::manager")

#: Steps and quorums that are compared. A program that asks for a quorum only now and then names fewer steps than this,
#: and late.
MAX_CLOCK_SAMPLES = 20
MIN_STEP_SAMPLES = 5
#: Clocks that differ by less count as equal.
CLOCK_TOLERANCE_SECONDS = 5.0
#: Bytes of a line in which it says when it was written, and what it is.
_LINE_HEAD_BYTES = 200
_COMMIT = re.compile(rb"step (\d{1,15})\] should_commit=True")
_JOINED = re.compile(rb"reconfiguring for quorum_id=(\d{1,15})")


class StandaloneLogSource(EventSource):
    """Single files, of anybody's run: the lighthouse's log and those of replica groups.

    What a file contains decides which it is: people confuse them, and a program may write both into one.
    """

    def __init__(self, lighthouse: Path | None, others: Sequence[Path]) -> None:
        begins = {path: _read_first_block(path) for path in filter(None, (lighthouse, *others))}
        self._is_torchft_log = any(not begin or _TORCHFT_MARKER.search(begin) for begin in begins.values())

        of_lighthouses = [path for path, begin in begins.items() if _LIGHTHOUSE_MARKER.search(begin)]
        if lighthouse and not of_lighthouses and not _TRAINER_MARKER.search(begins[lighthouse]):
            of_lighthouses = [lighthouse]  # it says nothing yet
        of_groups = [path for path in begins if path not in of_lighthouses or _TRAINER_MARKER.search(begins[path])]

        texts = [path for path in of_groups if not is_event_log(path)]
        self._has_events = len(texts) < len(of_groups)
        patterns = EXTERNAL_PATTERNS if self._has_events else EXTERNAL_PATTERNS | TRAINING_PATTERNS
        ahead = {} if self._has_events else estimate_clock_offsets(of_lighthouses, texts)

        names = GroupNumbering()
        logs = []
        for path in of_lighthouses:  # our supervisor writes events, and torchft a text
            has_events = is_event_log(path) or begins[path].startswith(b'{"t":')
            logs.append(LogFile(path, None if has_events else LighthouseLogParser(names), 0.0))
        for path in of_groups:
            reader = TextLogParser(replica_from_filename(path), patterns, names) if path in texts else None
            logs.append(LogFile(path, reader, ahead.get(path, 0.0)))
        super().__init__(logs)
        self.clock_offsets = ahead

    def read_new_events(self, *, final: bool) -> Iterator[Event]:
        yield from super().read_new_events(final=final)
        for log in self._logs:
            if isinstance(log.reader, LighthouseLogParser) and not final:
                yield from log.reader.shortage_changes()

    def _validate_files(self) -> None:
        """Logs of other programs than torchft tell nothing, and that must not look as if all were well."""
        with_events = {log.path for log in self._logs if log.has_events}
        silent = {str(log.path) for log in self._logs if log.path not in with_events} - self.read_errors.keys()
        if not with_events and not self._is_torchft_log:
            self.read_errors |= dict.fromkeys(silent, "nothing in it is of torchft")
        elif not self._has_events:  # else the texts have nothing to tell
            self.logs_without_events = sorted(path for path in silent if not path.endswith(".err"))


def _read_first_block(path: Path) -> bytes:
    """The beginning of a log; nothing if it cannot be read."""
    try:
        return next((lines for lines, _ in LineReader(path, is_static=True).read_blocks()), b"")
    except OSError:
        return b""


# -- clocks ----------------------------------------------------------------------------------
# Machines may be in different time zones, or one clock may be wrong. The lighthouse and the replica groups name the
# same quorums at nearly the same time. And all groups commit a step at nearly the same time. Most programs ask for a
# quorum after each one, and the lighthouse then names the next step.


def estimate_clock_offsets(lighthouses: Sequence[Path], others: Sequence[Path]) -> dict[Path, float]:
    """Seconds by which the times in each log of a replica group are ahead of those in the lighthouse's log, or, without
    one, of those in the first of them. Only those that are ahead or behind."""
    commits = _first_number_times(others, _COMMIT)
    if lighthouses:
        quorums = _first_number_times(others, _JOINED)
        ahead = _median_offsets(
            commits, _lighthouse_times(lighthouses, commits, rb"\bstep: (%s),", offset=1), least=MIN_STEP_SAMPLES
        )
        ahead |= _median_offsets(quorums, _lighthouse_times(lighthouses, quorums, rb"quorum_id: (%s),"))
    else:
        ahead = _median_offsets(commits, next((times for times in commits.values() if times), {}))
    return {path: seconds for path, seconds in ahead.items() if abs(seconds) > CLOCK_TOLERANCE_SECONDS}


def _median_offsets(
    times_by_log: Mapping[Path, Mapping[int, float]], right: Mapping[int, float], least: int = 1
) -> dict[Path, float]:
    """By how many seconds each log is ahead that has at least so many numbers with a known time."""
    apart = {
        path: [t - right[number] for number, t in times.items() if number in right]
        for path, times in times_by_log.items()
    }
    return {path: round(statistics.median(seconds), 3) for path, seconds in apart.items() if len(seconds) >= least}


def _first_number_times(paths: Sequence[Path], pattern: re.Pattern[bytes]) -> dict[Path, dict[int, float]]:
    """The first steps, or quorums, that each log names, with their times."""
    return {path: dict(islice(_scan_numbers(path, pattern), MAX_CLOCK_SAMPLES)) for path in paths}


def _lighthouse_times(
    lighthouses: Sequence[Path], times_by_log: Mapping[Path, Mapping[int, float]], pattern: bytes, offset: int = 0
) -> dict[int, float]:
    """When the lighthouse has first named each of these numbers in a quorum, or those that follow (``offset``)."""
    wanted = {number + offset for times in times_by_log.values() for number in times}
    times_of_numbers: dict[int, float] = {}
    for path in lighthouses if wanted else ():
        regex = re.compile(pattern % b"|".join(b"%d" % number for number in sorted(wanted)))
        for number, t in _scan_numbers(path, regex, b"Quorum! "):
            times_of_numbers.setdefault(number - offset, t)
            if len(times_of_numbers) == len(wanted):
                break
    return times_of_numbers


def _scan_numbers(path: Path, pattern: re.Pattern[bytes], mark: bytes = b"") -> Iterator[tuple[int, float]]:
    """Numbers that the lines of a log name, with the times of the lines. A log that cannot be read has none: others say
    so. ``mark`` is what such a line begins with, beside its time."""
    with contextlib.suppress(OSError):
        for lines, _ in LineReader(path, is_static=True).read_blocks():
            for match in pattern.finditer(lines):
                start = lines.rfind(b"\n", 0, match.start()) + 1
                head = lines[start : min(start + _LINE_HEAD_BYTES, match.end())]
                if mark in head and (t := time_in(head.decode(errors="replace"))):
                    yield int(match[1]), t
