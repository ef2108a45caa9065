"""Reads what a lighthouse says: which replica groups are in the quorum, and for which groups the others wait.

`LighthouseLogParser` reads the log of any torchft lighthouse since 2024-10. Our supervisor has one, and writes the events
that it finds, because a lighthouse prints a line with all members for each quorum. ``docs/programs.md`` has them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

from launcher.common.events import Event
from launcher.common.timestamps import time_in
from launcher.lighthouse.group_numbers import GroupNumbering
from launcher.lighthouse.registry import Quorum

_BELOW_MINIMUM = re.compile(r"only have (\d{1,9}) participants, need min_replicas (\d{1,9}) .*\[(\d{1,9}) heartbeating")


class QuorumShortage(NamedTuple):
    """Fewer replica groups are alive than the lighthouse's ``--min_replicas``."""

    waiting: int
    alive: int
    required: int


def parse_shortage(status: str) -> QuorumShortage | None:
    """Parse a lighthouse status line. Return None unless groups are waiting and too few are alive for a quorum.

    The lighthouse also mentions ``min_replicas`` at every normal step, until enough groups have requested a quorum.
    """
    if match := _BELOW_MINIMUM.search(status):
        waiting, required, alive = map(int, match.groups())
        if waiting and alive < required:
            return QuorumShortage(waiting, alive, required)
    return None


@dataclass(slots=True)
class QuorumWait:
    """What happened since the newest quorum: who asked for the next one, and since when."""

    since: float | None = None
    """First request after the newest quorum, Unix seconds."""
    requested: list[int] = field(default_factory=list)
    status: str = ""
    """Newest status line that explains why there is no quorum; empty: there is none."""

    @classmethod
    def from_event(cls, event: Event) -> Self:
        """What an event says of it, which may come from a file."""
        waited = event.get("waited") or {}
        return cls(**waited) if isinstance(waited, dict) else waited


_REQUEST = b" quorum request for replica "
_QUORUM = b"Quorum! Quorum { quorum_id: "
_STATUS = b"uorum status: "
_LISTENING = b"Lighthouse listening on: "
#: Bytes at the start of a line in which these words begin.
_MARKER_SEARCH_BYTES = 200
#: Bytes at the start of a line in which its time stands.
_TIMESTAMP_SEARCH_BYTES = 60
_MEMBER = re.compile(
    rb'QuorumMember \{ replica_id: "([^"]{1,300})", address: "[^"]{0,1000}", '
    rb'store_address: "[^"]{0,1000}", step: (\d{1,15})\b'
)
#: Quorums after a change in which the first commit of the members is looked for.
MAX_QUORUMS_AFTER_CHANGE = 64


class LighthouseLogParser:
    """Finds the events in the log of a lighthouse. At each step, its lines are like these::

        … Received quorum request for replica train_0:3f-a
        … Received quorum request for replica train_1:81-c
        … Quorum status: Fast quorum found! …
        … Quorum! Quorum { quorum_id: 4, participants: [QuorumMember { replica_id: "train_0:3f-a", … step: 302, … }, …

    As long as the same replica groups train together, the id of the quorum stays, and these lines tell nothing new.
    Around a change, they tell which steps the groups have committed.
    """

    def __init__(self, numbering: GroupNumbering | None = None, *, utc: bool = False) -> None:
        """``names`` gets the groups' numbers, for readers of their text logs. ``utc``: its times are UTC, not local."""
        self.quorum = Quorum()
        """The newest one."""
        self._numbering = GroupNumbering() if numbering is None else numbering
        self._utc = utc
        self._latest_time = 0.0
        """Time of the newest line whose time was needed: to read it takes longer than all else. 0: no line has had
        one."""
        self._latest_line = b""
        """The newest one, but for empty ones."""
        self._deferred_lines = b""
        """Lines of the last two quorums that were not read yet: they count if something new follows, or nothing at
        all."""

        # Of the newest quorum:
        self._quorum_id = b""
        self._quorum_line = b""
        """Its newest line. Most programs ask for a quorum at each step, and ours only when the members change."""
        self._previous_quorum_line = b""
        """The line before that, perhaps of the quorum before."""
        self._quorum_requested_at: float | None = None
        """When the first member has asked for that."""
        self._uncommitted: dict[int, int] = {}
        """Members that have not committed a step since they are together, with their steps at the change."""
        self._quorums_left = 0
        """How long they are waited for."""

        # Since that line:
        self._requests: set[bytes] = set()
        """Ids of the members that have asked for the next quorum."""
        self._next_requested_at: float | None = None
        """When the first of them did."""
        self._status = b""
        self._reported_shortage: QuorumShortage | None = None

    def read(self, block: bytes) -> Iterator[Event]:
        if start := self._skippable_bytes(block):
            self._deferred_lines = block[start:]
        else:
            yield from self._read_lines(self._deferred_lines + block)

    def _read_lines(self, lines: bytes) -> Iterator[Event]:
        self._deferred_lines = b""
        # What stands before the first time of all happened before it.
        self._latest_time = self._latest_time or self._parse_time(lines) or 0.0
        if not self._latest_time:
            return  # nobody has told when anything has happened

        for line in lines.splitlines():
            yield from self._read_line(line)
            self._latest_line = line or self._latest_line

    def _skippable_bytes(self, block: bytes) -> int:
        """How many bytes at its begin tell nothing new, because the same groups train on. That is most of a log."""
        known = b"%s%s," % (_QUORUM, self._quorum_id)
        newest = block.rfind(known)
        # The ids of a lighthouse only grow.
        if self._uncommitted or newest < 0 or newest != block.rfind(_QUORUM) or _LISTENING in block:
            return 0
        return block.rfind(b"\n", 0, max(0, block.rfind(known, 0, newest))) + 1

    def _read_line(self, line: bytes) -> Iterator[Event]:
        if (at := line.find(_REQUEST, 0, _MARKER_SEARCH_BYTES)) >= 0:
            if not self._requests:
                self._next_requested_at = self._advance_time(line)
            self._requests.add(line[at + len(_REQUEST) :])
        elif (at := line.find(_QUORUM, 0, _MARKER_SEARCH_BYTES)) >= 0:
            yield from self._read_quorum(line, at + len(_QUORUM), self._advance_time(line))
        elif line.find(_STATUS, 0, _MARKER_SEARCH_BYTES) >= 0:
            self._status = line
        elif line.find(_LISTENING, 0, _MARKER_SEARCH_BYTES) >= 0:
            url = _decode(line.partition(_LISTENING)[2])
            last = self._advance_time(self._latest_line)
            yield Event(t=self._advance_time(line), kind="listening", fields={"url": url, "last": last})
            # A new lighthouse counts quorum ids from one again. No replica group has asked it yet.
            self._quorum_id = b""
            self._clear_requests()

    def _read_quorum(self, line: bytes, at: int, t: float) -> Iterator[Event]:
        """``at``: where its id begins."""
        quorum_id = line[at : line.find(b",", at, at + 24)]
        if not quorum_id.isdigit():
            return  # the line was cut off when the server died

        members = [] if quorum_id == self._quorum_id else self._parse_members(line)
        if members:
            yield from self._read_new_quorum(line, quorum_id, members, t)
            return

        # The same members ask for a quorum, mostly because they have committed a step.
        self._record_quorum(line, t)
        if self._uncommitted:
            yield from self._steps_around_change()

    def _read_new_quorum(
        self, line: bytes, quorum_id: bytes, members: list[tuple[int, str, int]], t: float
    ) -> Iterator[Event]:
        waited = self.waiting
        if (last := self.latest_steps_event) is not None:
            yield last
        self._record_quorum(line, t)
        self._quorum_id = quorum_id
        self.quorum = Quorum(int(quorum_id), tuple(full for _, full, _ in members))

        self._uncommitted = {number: step for number, _, step in members}
        self._quorums_left = MAX_QUORUMS_AFTER_CHANGE
        yield from self._steps_around_change()
        fields = {"quorum_id": int(quorum_id), "members": members, "waited": waited}
        yield Event(t=t, kind="membership", fields=fields)

    def _record_quorum(self, line: bytes, t: float) -> None:
        """There is a quorum: the requests until here were for that."""
        self._previous_quorum_line = self._quorum_line
        self._quorum_line = line
        self._quorum_requested_at = self._next_requested_at or t
        self._clear_requests()

    def _clear_requests(self) -> None:
        self._requests = set()
        self._next_requested_at = None
        self._status = b""

    def _steps_around_change(self) -> Iterator[Event]:
        """Report the steps of every quorum until each member of a new one has committed."""
        steps = self.latest_steps_event
        self._quorums_left -= 1
        if steps is None or not self._quorums_left:
            self._uncommitted = {}
            return

        yield replace(steps, fields={**steps.fields, "in_a_row": True})
        self._uncommitted = {
            number: self._uncommitted[number]
            for number, step in steps.fields["steps"]
            if step <= self._uncommitted.get(number, -1)
        }

    # -- how it stands -----------------------------------------------------------------------

    @property
    def waiting(self) -> QuorumWait:
        """Who has asked for the next quorum, and why there is none."""
        self._read_deferred_lines()
        numbers = {self._numbering.lookup(_decode(member)) for member in self._requests}
        status = _decode(self._status.partition(_STATUS)[2])
        says_why = "need at least half" in status or "not participating stragglers" in status or parse_shortage(status)
        return QuorumWait(
            since=self._next_requested_at,
            requested=sorted(number for number in numbers if number is not None),
            status=status if says_why else "",
        )

    @property
    def latest_steps_event(self) -> Event | None:
        """The steps in the newest quorum, at the time at which the first member asked for it.

        That one had just committed a step, if the quorum before was for that step. Otherwise others may lie between.
        """
        self._read_deferred_lines()
        steps = [(number, step) for number, _, step in self._parse_members(self._quorum_line)]
        if not steps or self._quorum_requested_at is None:
            return None
        before = dict(_MEMBER.findall(self._previous_quorum_line))
        now = _MEMBER.findall(self._quorum_line)
        just_committed = any(full in before and int(step) == int(before[full]) + 1 for full, step in now)
        return Event(
            t=self._quorum_requested_at, kind="steps", fields={"steps": steps, "just_committed": just_committed}
        )

    def trailing_events(self) -> Iterator[Event]:
        """Events that otherwise come with the next quorum: the newest steps, and which groups wait for it."""
        if self.latest_steps_event is not None:
            yield self.latest_steps_event
        if self.latest_steps_event is not None or parse_shortage(self.waiting.status):
            yield self._waiting_event()

    def shortage_changes(self) -> Iterator[Event]:
        """Yield an event if a wait for ``--min_replicas`` started, changed or ended since the previous call."""
        shortage = parse_shortage(self.waiting.status)
        if shortage != self._reported_shortage:
            self._reported_shortage = shortage
            yield from self.trailing_events() if shortage else [self._waiting_event()]

    def _waiting_event(self) -> Event:
        waiting = self.waiting
        t = self._advance_time(self._status) if parse_shortage(waiting.status) else self._latest_time
        return Event(t=t, kind="waiting", fields={"waited": waiting})

    def _read_deferred_lines(self) -> None:
        """They have no events."""
        if self._deferred_lines:
            list(self._read_lines(self._deferred_lines))

    # -- parts of a line ---------------------------------------------------------------------

    def _parse_members(self, line: bytes) -> list[tuple[int, str, int]]:
        """The members that a quorum line names: number, id and step."""
        members = [(_decode(full), int(step)) for full, step in _MEMBER.findall(line)]
        numbers = self._numbering.assign_numbers([full for full, _ in members])
        return [(number, full, step) for number, (full, step) in zip(numbers, members, strict=True)]

    def _advance_time(self, line: bytes) -> float:
        """Time of a line: its own, or that of the line before."""
        self._latest_time = (
            self._parse_time(line[:_TIMESTAMP_SEARCH_BYTES])
            or self._parse_time(self._latest_line[:_TIMESTAMP_SEARCH_BYTES])
            or self._latest_time
        )
        return self._latest_time

    def _parse_time(self, text: bytes) -> float | None:
        return time_in(_decode(text), utc=self._utc)


def _decode(words: bytes) -> str:
    return words.decode(errors="replace").strip("\r")
