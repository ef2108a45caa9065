"""Parse the output of a torchft trainer that the kit did not start, and attribute each line to its writer.

Only the lines of torchft's manager name a replica group. Any other line has the writer of the latest such line with the
same label, which is the first word, such as ``[rank3]`` or torchx's ``replica_1/0``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from launcher.common.events.event_types import (
    CommitEvent,
    Event,
    MetricsEvent,
    ProgressEvent,
    QuorumEvent,
    RankFailedEvent,
    StartEvent,
    ValidationEvent,
)
from launcher.lighthouse.group_numbers import parse_group_number
from launcher.tracking.logs.text_logs import EXTERNAL_KEYWORDS, EXTERNAL_PATTERNS, TextLogParser

_MANAGER = r"\[(?P<replica_id>[^\s\[\]]+)/(?P<rank>\d{1,6}) - step (?P<step>\d{1,15})\] "
#: All but the last stage of a pipeline log a negative placeholder, which is not captured.
_STEP_AND_LOSS = r"step: +(?P<step>\d{1,15}) +loss: +(?:(?P<loss>\d+\.\d+|nan|inf)|-\d+\.\d+) "
#: Each rank of torchtitan logs its start to stdout, whereas only the first rank's manager logs its own, to stderr.
_RANK_START = "rank_start"
#: Patterns by event kind. The first one that matches a line applies.
TRAINER_PATTERNS = {
    "commit": _MANAGER + r"should_commit=(?P<committed>True|False)",
    "validation": r"validate " + _STEP_AND_LOSS,
    "metrics": _STEP_AND_LOSS + r".*\btps: (?P<tokens_per_second>\d[\d,]*)",
    "quorum": _MANAGER + r"reconfiguring for quorum_id=(?P<quorum_id>\d{1,15})",
    "start": r"torchft::manager\] - (?:\[Replica (?P<replica_id>[^\s\]]*)\] )?Manager listening on",
    _RANK_START: r" - (?:torchtitan version|Starting job): ",
    **EXTERNAL_PATTERNS,
    "end": r"Training completed$|\breplica \d+ \(attempt \d+\) on .* finished$",
    "rank_failed": r"exitcode  : (?P<exit_code>-?\d{1,9}) ",
    # An exception can follow any prefix, but a log message or a line of code that mentions one is no crash.
    "exception": r"^(?:(?!DEBUG|INFO|WARN|raise ).){0,200}?(?<![^\s:])"
    r"(?P<text>[A-Za-z_][\w.]*(?:Error|Exception|Interrupt)(?:: .*)?|Fatal Python error: .*|Segmentation fault.*|"
    r"Watchdog caught collective operation timeout.*)$",
}
#: Every line that matches one of those patterns contains one of these keywords.
TRAINER_KEYWORDS = (
    *EXTERNAL_KEYWORDS,
    *(b"should_commit=", b"loss: ", b"reconfiguring for"),
    *(b"Manager listening", b"Starting job: ", b"torchtitan version: ", b"Training completed", b"(attempt "),
    *(b"exitcode  :", b"Error", b"Exception", b"Interrupt", b"Fatal ", b"Segm", b"Watchdog caught"),
)
#: torchtitan's validation lines do not name their dataset.
VALIDATION_DATASET = "held-out data"
#: A line's label, after the timestamp that `PrefixStripper` prepends. Ray and SkyPilot put theirs in parentheses.
_LABEL = re.compile(r"(?:\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[+-][\d:]+)? (?=\D))?(\(.*?\) |[^\s:]*)")
_TORCHX_LABEL = re.compile(r"\w+_(\d{1,6})/\d+")
#: A trainer takes local steps if its own step count gains this much on torchft's, which then counts the syncs.
MIN_LOCAL_STEPS = 2


@dataclass(slots=True, eq=False)
class Instance:
    """One start of a replica group."""

    number: int | None
    """The group's number according to a name, for use until the replica ID is known."""
    started_at: float = 0.0
    replica_id: str = ""
    """Empty until the group has joined a quorum."""
    joins: dict[tuple[int, int], float] = field(default_factory=dict)
    """When the group logged each quorum, by the quorum's ID and the group's step."""
    latest_time: float = 0.0
    has_committed: bool = False
    has_local_steps: bool = False
    logged_step: int = 0
    latest_loss: tuple[str, int] | None = None
    """The kind and step of the latest loss event."""
    _commits: int = 0
    _lead: int | None = None
    """By how much the logged step exceeded torchft's at the first loss in this quorum."""

    def record_manager_line(self, event: CommitEvent | QuorumEvent) -> None:
        if isinstance(event, QuorumEvent):
            self.joins.setdefault((event.quorum_id, event.step), event.t)
        elif event.committed:
            self.has_committed = True
            self._commits = event.step + 1
            return
        self._commits = event.step
        self._lead = None  # A heal or a failed commit shifts one count against the other.

    def record_logged_step(self, step: int) -> None:
        self.logged_step = step
        lead = step - self._commits
        if self._lead is None:
            self._lead = lead
        self.has_local_steps |= lead - self._lead >= MIN_LOCAL_STEPS


class TrainerLogParser:
    """Extracts the events from a log that any number of ranks, groups and jobs may share."""

    def __init__(self, number: int | None) -> None:
        """Prepare to parse a log whose file name suggests the group ``number``."""
        self.latest = Instance(number)
        """The writer of the latest manager line, to which a line with an unknown label belongs."""
        self._number = number
        self._by_label: dict[str, Instance] = {}
        self._parser = TextLogParser(None, TRAINER_PATTERNS, TRAINER_KEYWORDS)

    def read(self, block: bytes, modified_at: float) -> list[tuple[Instance, Event]]:
        """Return the events in a block of lines with their writers, whose IDs may come from later in the block."""
        events: list[tuple[Instance, Event]] = []
        for line, event in self._parser.read_lines(block, default_time=modified_at):
            instance = self._find_writer(line, event)
            instance.latest_time = max(instance.latest_time, event.t)
            while events and _is_consequence(events[-1][1], event):
                del events[-1]
            events += [(instance, converted) for converted in _convert(instance, event)]
        return events

    def _find_writer(self, line: str, event: Event) -> Instance:
        match = _LABEL.match(line)
        label = match[1] if match else ""
        if label not in self._by_label and (torchx := _TORCHX_LABEL.fullmatch(label)):
            self._by_label[label] = Instance(int(torchx[1]))
        instance = self._by_label.get(label, self.latest)

        if isinstance(event, StartEvent):
            number = parse_group_number(event.replica_id)
            instance = Instance(self._number if number is None else number, event.t)
        elif event.kind == _RANK_START:
            number = parse_group_number(instance.replica_id) if instance.replica_id else instance.number
            is_same_start = not self.latest.replica_id and self.latest.number == number
            instance = self.latest if is_same_start else Instance(number, event.t)
        elif isinstance(event, CommitEvent | QuorumEvent):
            instance = self._name(instance, event.replica_id or "")
        else:
            return instance
        self._by_label[label] = self.latest = instance
        return instance

    def _name(self, instance: Instance, replica_id: str) -> Instance:
        """Give an instance its replica ID, and return the instance with that ID. All ranks of a group share one."""
        if instance.replica_id not in ("", replica_id):  # The line that logged the restart had another label.
            instance = self.latest
        may_be_same_group = instance.number in (None, self._number, parse_group_number(replica_id))
        if not instance.replica_id and may_be_same_group:
            instance.replica_id = replica_id
        for candidate in self.latest, instance:
            if candidate.replica_id == replica_id:
                return candidate
        return Instance(self._number, replica_id=replica_id)


def _is_consequence(earlier: Event, event: Event) -> bool:
    """Return True if torchrun listed a later failure before this one. It lists the root cause last."""
    return isinstance(earlier, RankFailedEvent) and isinstance(event, RankFailedEvent) and earlier.t >= event.t


def _convert(instance: Instance, event: Event) -> Iterator[Event]:
    """Yield the events that the kit's own ranks would record for a line."""
    if isinstance(event, CommitEvent | QuorumEvent):
        instance.record_manager_line(event)
        if isinstance(event, CommitEvent) and event.rank == 0:
            yield event
    elif isinstance(event, MetricsEvent | ValidationEvent):
        yield from _convert_loss(instance, event)
    elif isinstance(event, RankFailedEvent):  # The other ranks may have logged since the time that torchrun reports.
        yield RankFailedEvent(t=instance.latest_time, exit_code=event.exit_code)
    elif event.kind != _RANK_START:
        yield event


def _convert_loss(instance: Instance, event: MetricsEvent | ValidationEvent) -> Iterator[Event]:
    """Yield a step and its loss once, although every rank may log them."""
    if isinstance(event, MetricsEvent) and event.step != instance.logged_step:
        instance.record_logged_step(event.step)
        if instance.has_local_steps:
            yield ProgressEvent(t=event.t, titan_step=event.step)
        elif not instance.has_committed:
            yield ProgressEvent(t=event.t)

    if event.loss is None or instance.latest_loss == (event.kind, event.step):
        return
    instance.latest_loss = event.kind, event.step
    if isinstance(event, ValidationEvent):
        event = ValidationEvent(t=event.t, step=event.step, dataset=VALIDATION_DATASET, loss=event.loss)
    yield event
