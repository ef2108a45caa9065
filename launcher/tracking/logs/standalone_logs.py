"""Read the log files of any torchft training job as they appear and grow.

The lighthouse log defines the job: a line belongs to it if a quorum contains the replica ID of the line's writer. Both
logs record that quorum at the same moment, so it also gives the offset of the writer's clock.
"""

from __future__ import annotations

import heapq
import math
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from launcher.common.events.event_types import CommitEvent, Event, MembershipEvent, StepsEvent
from launcher.common.system import call_with_timeout
from launcher.lighthouse.group_numbers import GroupNumbering
from launcher.lighthouse.log_parser import LighthouseLogParser
from launcher.tracking.logs.event_stream import EventSource, LogFile, replica_from_filename
from launcher.tracking.logs.log_clock import CLOCK_TOLERANCE_SECONDS, LogClock
from launcher.tracking.logs.log_discovery import FoundLogs, LogFinder, LogKind
from launcher.tracking.logs.text_logs import EXTERNAL_PATTERNS, TextLogParser
from launcher.tracking.logs.trainer_logs import Instance, TrainerLogParser

#: Interval between searches for new logs.
SEARCH_INTERVAL_SECONDS = 2.0
#: The groups' logs may lag by this much on a network file system. After that, the lighthouse's steps replace theirs.
GROUP_LOG_DELAY_SECONDS = 30.0
#: The lighthouse log may lag too, so each log keeps this many of the latest events that seem to belong to another job.
MAX_FOREIGN_EVENTS = 200


class _Job:
    """What the lighthouse log shows about the followed job. Times are on the monitor's clock."""

    def __init__(self) -> None:
        self.numbering = GroupNumbering()
        self.has_lighthouse_log = False
        self._begun_at = time.time()
        self._quorums: dict[str, dict[tuple[int, int], float]] = {}
        """For each replica ID, when each of its quorums formed, with the keys of `Instance.joins`."""

    def record(self, event: Event) -> None:
        self._begun_at = min(self._begun_at, event.t)
        if isinstance(event, MembershipEvent):
            for _, replica_id, step, *_ in event.members:
                self._quorums.setdefault(replica_id, {}).setdefault((event.quorum_id, step), event.t)

    def includes(self, instance: Instance, t: float) -> bool:
        """Return True if a line from time ``t`` belongs to the job. Before its first quorum, a group logs no ID."""
        if not self.has_lighthouse_log:
            return True
        if instance.replica_id:
            return instance.replica_id in self._quorums
        return t > self._begun_at - CLOCK_TOLERANCE_SECONDS

    def clock_offset(self, instance: Instance) -> float | None:
        """Return the seconds by which a group's clock is ahead, or None if the logs have no quorum in common."""
        quorums = self._quorums.get(instance.replica_id, {})
        for key, logged_at in instance.joins.items():
            if key in quorums:
                offset = round(logged_at - quorums[key], 3)
                return offset if abs(offset) > CLOCK_TOLERANCE_SECONDS else 0.0
        return None

    def group_number(self, instance: Instance) -> int:
        number = self.numbering.lookup(instance.replica_id) if instance.replica_id else None
        return (instance.number or 0) if number is None else number


class _LighthouseLog(LogFile):
    """The text log of a lighthouse."""

    def __init__(self, path: Path, job: _Job) -> None:
        self._parser = LighthouseLogParser(job.numbering, hosts=True)
        self._clock = LogClock(path)
        super().__init__(path, self._parser, is_standalone=True)

    def parse(self, block: bytes, *, is_past: bool) -> Iterator[Event]:
        self._clock.update()
        self.clock_offset = self._parser.clock_offset = self._clock.offset
        return self._parser.read(block)


class _TrainerLog(LogFile):
    """The text log of one or more replica groups, which yields only the events of the followed job."""

    def __init__(self, path: Path, job: _Job) -> None:
        super().__init__(path, is_standalone=True)
        self.foreign_events: deque[tuple[Instance, Event]] = deque(maxlen=MAX_FOREIGN_EVENTS)
        self.stdout: _TrainerLog | None = None
        """The ``.out`` file that belongs to an ``.err`` file."""
        self._job = job
        self._parser = TrainerLogParser(replica_from_filename(path))
        self._clock = LogClock(path)

    def parse(self, block: bytes, *, is_past: bool) -> Iterator[Event]:
        self._clock.update()
        return self._select(self._parser.read(block, self.path.stat().st_mtime))

    @property
    def has_trainer_lines(self) -> bool:
        """Whether a trainer of any job has written to the log."""
        return self._parser.latest.latest_time > 0

    def reconsider(self) -> list[Event]:
        """Return the earlier events that the lighthouse log now shows to belong to the job."""
        events = list(self.foreign_events)
        self.foreign_events.clear()
        return list(self._select(events))

    def _select(self, events: Iterable[tuple[Instance, Event]]) -> Iterator[Event]:
        """Yield the job's events with their group, its replica ID, and the time on the monitor's clock."""
        for instance, event in events:
            writer = self._identify(instance)
            offset = self._job.clock_offset(writer)
            offset = self._clock.offset if offset is None else offset
            if self._job.includes(writer, event.t - offset):
                self.has_events = True
                self.clock_offset = offset
                fields = {**event.fields, "replica_id": writer.replica_id}
                yield replace(event, t=event.t - offset, replica=self._job.group_number(writer), fields=fields)
            else:
                self.foreign_events.append((instance, event))

    def _identify(self, instance: Instance) -> Instance:
        """Return the instance that has the replica ID. torchtitan logs that to stdout, and its errors to stderr."""
        if instance.replica_id or self.stdout is None:
            return instance
        in_stdout = self.stdout._parser.latest
        is_same_group = instance.number in (None, self._job.group_number(in_stdout))
        return in_stdout if is_same_group and in_stdout.latest_time > instance.started_at else instance


class StandaloneLogSource(EventSource):
    """Reads the lighthouse and trainer logs of any torchft job as one event stream."""

    def __init__(self, lighthouse: Path | None, others: Sequence[Path]) -> None:
        """Prepare to read files, directories and patterns, which need not exist yet."""
        super().__init__()
        self._finder = LogFinder(lighthouse, others)
        self._found = FoundLogs([], {}, may_be_torchft=True)
        self._pending_search: Future[FoundLogs] | None = None
        self._searched_at = -math.inf
        self._log_files: dict[tuple[Path, LogKind], LogFile] = {}
        self._expects_lighthouse_log = lighthouse is not None
        self._job = _Job()
        self._last_commit = 0.0
        """Time of the latest commit in a group's log."""

    def read_new_events(self, *, final: bool, training: Collection[int] | None = None) -> Iterator[Event]:
        """Yield the new events, and changes in the lighthouse's latest step and in the groups that wait for it."""
        self._poll_search(wait=final or self._searched_at == -math.inf)
        self.read_errors.clear()
        lighthouses = [log for (_, kind), log in self._log_files.items() if kind.is_lighthouse]
        streams: list[Iterable[Event]] = [self._read_lighthouse(log) for log in lighthouses]
        has_news = any(streams)
        awaits_lighthouse_log = self._expects_lighthouse_log and not final
        self._job.has_lighthouse_log = awaits_lighthouse_log or any(log.has_events for log in lighthouses)

        for log in self._logs:
            if isinstance(log, _TrainerLog) and has_news:
                streams.append(log.reconsider())
            if log not in lighthouses:
                streams.append(log.events(self.read_errors))
        for event in heapq.merge(*streams, key=attrgetter("t")):
            if isinstance(event, CommitEvent):
                self._last_commit = max(self._last_commit, event.t)
            yield event

        self._record_problems(final=final)
        yield from self._trailing_events() if final else self._lighthouse_changes()

    def _read_lighthouse(self, log: LogFile) -> list[Event]:
        """Read all of a lighthouse's new events, which are few, because the other logs depend on them."""
        events = list(log.events(self.read_errors))
        for event in events:
            self._job.record(event)
        return events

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
            self._pending_search = call_with_timeout(self._finder.search, 0.0)
        if self._pending_search is None or not (wait or self._pending_search.done()):
            return

        self._found = self._pending_search.result()
        self._pending_search = None
        self._searched_at = time.monotonic()
        logs = sorted(self._found.logs, key=lambda log: log[0].suffix == ".err")  # Those depend on the `.out` files.
        self._log_files = {log: self._log_files.get(log) or self._open_log(*log) for log in logs}
        self._logs = list(self._log_files.values())
        for log in self._logs:
            stdout = self._log_files.get((log.path.with_suffix(".out"), LogKind.GROUP_TEXT))
            if isinstance(log, _TrainerLog) and isinstance(stdout, _TrainerLog) and log.path.suffix == ".err":
                log.stdout = stdout

    def _open_log(self, path: Path, kind: LogKind) -> LogFile:
        if kind is LogKind.LIGHTHOUSE_TEXT:
            return _LighthouseLog(path, self._job)
        if kind is not LogKind.GROUP_TEXT:
            return LogFile(path, is_standalone=True)
        if self._found.has_event_files:  # Those report the training, and identify their group.
            return LogFile(path, TextLogParser(replica_from_filename(path), EXTERNAL_PATTERNS), is_standalone=True)
        return _TrainerLog(path, self._job)

    def _record_problems(self, *, final: bool) -> None:
        """Record the logs that are missing, have another clock, or have produced no events."""
        self.clock_offsets = {log.path: log.clock_offset for log in self._logs if log.clock_offset}
        self.missing_logs = {}
        for argument, error in self._found.errors.items():
            may_appear = isinstance(error, FileNotFoundError) and not final
            problems = self.missing_logs if may_appear else self.read_errors
            problems[str(argument)] = error.strerror or str(error)

        with_events = {log.path for log in self._logs if log.has_events}
        silent = {str(log.path) for log in self._logs if log.path not in with_events} - self.read_errors.keys()
        trainer_logs = [log for log in self._logs if isinstance(log, _TrainerLog)]
        foreign = {str(log.path) for log in trainer_logs if log.foreign_events}
        if any(log.has_events for log in trainer_logs):
            silent -= foreign | {str(log.path) for log in trainer_logs if log.has_trainer_lines}
        elif foreign:
            self.missing_logs["the job's replica logs"] = "no quorum in the lighthouse log has the groups found so far"

        if not with_events and not self._found.may_be_torchft:  # Unrelated files must not look like a healthy run.
            self.read_errors |= dict.fromkeys(silent, "the file contains no torchft output in UTF-8")
        elif not self._found.has_event_files:  # Alongside event files, text logs are not expected to contain events.
            self.logs_without_events = sorted(path for path in silent if not path.endswith(".err"))
