"""The log files of a run, read as they grow, and turned into one stream of events."""

from __future__ import annotations

import heapq
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from operator import attrgetter
from pathlib import Path

from launcher.common.events import Event, read_events
from launcher.lighthouse.log_parser import LighthouseLogParser
from launcher.monitor.logs.line_reader import LineReader
from launcher.monitor.logs.text_logs import EXTERNAL_PATTERNS, TextLogParser
from launcher.run import FINISHED_FILE

#: What logrotate and people add to the name of an old log.
_ROTATION_SUFFIX = re.compile(r"(?:[.-]\d+)*(?:\.(?:gz|bz2|xz))?$")


class LogFile:
    def __init__(
        self, path: Path, reader: LighthouseLogParser | TextLogParser | None = None, ahead: float | None = None
    ) -> None:
        """``reader`` makes events of the file's lines; None: they are events. ``ahead``: seconds by which the clock of
        a single file is ahead of the lighthouse's; None: the file may grow."""
        self.path = path
        self.reader = reader
        self.has_events = False
        self._clock_offset = ahead or 0.0
        self._latest_time = 0.0
        self._lines = LineReader(path, is_static=ahead is not None)

    def events(self, blind: dict[str, str]) -> Iterator[Event]:
        """Events in the lines that are new and complete; ``blind`` gets why the file cannot be read."""
        try:
            for data, is_past in self._lines.read_blocks():
                events = self.reader.read(data) if self.reader else read_events(data, is_past=is_past)
                for event in events:
                    self.has_events = True
                    # Version 1.2 wrote no time if two programs wrote into one line of a lighthouse's log.
                    self._latest_time = event.t or self._latest_time
                    t = self._latest_time - self._clock_offset
                    yield event if event.t == t else replace(event, t=t)
        except OSError as error:
            blind[str(self.path)] = error.strerror or str(error)


class EventSource:
    def __init__(self, logs: Sequence[LogFile] = ()) -> None:
        self.read_errors: dict[str, str] = {}
        """What could not be read at the last look, with why."""
        self.clock_offsets: Mapping[Path, float] = {}
        """Logs whose clocks are ahead of that of the lighthouse, and by how many seconds."""
        self.logs_without_events: Sequence[str] = ()
        """Files that could be read, and have no events."""
        self.has_finished = False
        """Whether the run has the file that marks it as finished."""
        self._logs = [*logs]

    def read_new_events(self, *, final: bool) -> Iterator[Event]:
        """What is new in all files, nearly in the order of time. ``final``: also tell what the next quorum would, as of
        the newest commits."""
        self.read_errors.clear()
        self._discover_files()
        yield from heapq.merge(*(log.events(self.read_errors) for log in self._logs), key=attrgetter("t"))
        self._validate_files()
        if final:
            readers = (log.reader for log in self._logs)
            yield from chain(
                *(reader.trailing_events() for reader in readers if isinstance(reader, LighthouseLogParser))
            )

    def _discover_files(self) -> None:
        """Before the logs are read: look for new ones."""

    def _validate_files(self) -> None:
        """After the logs were read: see whether they are what they should be."""


# -- a run of this kit -----------------------------------------------------------------------


class RunDirSource(EventSource):
    """The files in the folder of a run.

    They are found by listing the folder, because on a network file system a name that was asked for too early seems to
    be missing for a minute.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._has_listed = False

    def _discover_files(self) -> None:
        try:
            names = set(os.listdir(self._folder))
        except OSError as error:
            self.read_errors[str(self._folder)] = error.strerror or str(error)
            return

        self.has_finished = FINISHED_FILE in names
        self._logs = [log for log in self._logs if log.path.name in names]  # somebody may have removed some

        new = names - {log.path.name for log in self._logs}
        if self._has_listed:  # a log that is packed now was read before
            new = {name for name in new if name == unrotated_name(name)}
        self._has_listed = True
        logs = (_make_log_file(self._folder / name) for name in sorted(new, key=_log_sort_key))
        self._logs += filter(None, logs)


def _log_sort_key(name: str) -> tuple[int, str, bool]:
    """Sorts files. The numbers in their names grow, and an old part comes before what follows it."""
    usual = unrotated_name(name)
    return len(usual), usual, name == usual


def _make_log_file(path: Path) -> LogFile | None:
    usual = unrotated_name(path.name)
    if usual.startswith("lighthouse."):
        return LogFile(path, None if usual.endswith(".jsonl") else LighthouseLogParser())
    if usual.endswith(".jsonl"):
        return LogFile(path)
    if usual.endswith((".out", ".err")):
        return LogFile(path, TextLogParser(replica_from_filename(path), EXTERNAL_PATTERNS))
    return None


# -- names of files --------------------------------------------------------------------------


def unrotated_name(name: str) -> str:
    """The name that an old log had before logrotate, or a person, has packed it."""
    return _ROTATION_SUFFIX.sub("", name)


def is_event_log(path: Path) -> bool:
    """Whether a file has events of this kit, and not a text."""
    return unrotated_name(path.name).endswith(".jsonl")


def replica_from_filename(path: Path) -> int | None:
    """The number of a replica group. Logs of array tasks end in it, as ``tft-12_3.err``."""
    number = re.search(r"_(\d+)\.\w+$", unrotated_name(path.name))
    return int(number[1]) if number else None
