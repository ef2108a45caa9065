"""Lightweight simulated managers that generate the lighthouse traffic of many replica groups.

A real manager decodes every member of every quorum, so a thousand of them on one machine would be the bottleneck. These
implement just enough HTTP/2 and protobuf to send a manager's requests (a heartbeat every 100 ms and a quorum request
per step), each over its own connection, and skip the responses without decoding them.
"""

from __future__ import annotations

import select
import socket
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

HEARTBEAT_SECONDS = 0.1
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# HTTP/2 frame types.
_DATA = 0
_HEADERS = 1
_SETTINGS = 4
_PING = 6
_GOAWAY = 7
# HTTP/2 frame flags.
_END_STREAM = 1
_END_HEADERS = 4
_ACK = 1
#: The maximum window, so that flow control does not affect the measurement.
_WINDOW = 2**31 - 1
#: A reconfigure handle of typical length. A manager sends one for each rank.
_HANDLE = '{"id": "7a9522e6a71e4024b5ce4f14b2191c56", "store": "worker-0:38455"}'
RANKS = 8


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + struct.pack(">I", stream) + payload


def _string_field(name: int, value: str) -> bytes:
    """Encode a string field of a protobuf message."""
    data = value.encode()
    return bytes((name << 3 | 2,)) + _varint(len(data)) + data


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    return bytes((*out, value))


def _literal(name: str | int, value: str, *, kept: bool = False) -> bytes:
    """Encode an HPACK literal header. With ``kept``, later requests can refer to it by index."""
    prefix = 0x40 if kept else 0
    start = bytes((prefix | name,)) if isinstance(name, int) else (
        bytes((prefix, len(name))) + name.encode()
    )  # fmt: skip
    return start + bytes((len(value),)) + value.encode()


#: ``:method POST`` and ``:scheme http``. The headers before and after the path are sent in full in a connection's first
#: request, and by index afterwards.
_COMMON = b"\x83\x86"
_FIRST = (
    _literal(1, "lighthouse", kept=True),
    _literal("te", "trailers", kept=True) + _literal(31, "application/grpc", kept=True),
)
_INDEXED = (b"\xc0", b"\xbf\xbe")


def _path(method: str) -> bytes:
    return _literal(4, f"/torchft.LighthouseService/{method}")


@dataclass(slots=True)
class Group:
    """One simulated replica group's connection."""

    replica: int
    sock: socket.socket
    heartbeat: bytes
    due: float
    """When the group's next heartbeat is due."""
    stream: int = 1
    buffer: bytearray = field(default_factory=bytearray)
    skip: int = 0
    """The remaining bytes of a response, which are discarded."""
    pending: dict[int, float] = field(default_factory=dict)
    """The send time of each pending quorum request, by stream ID."""
    unsent: bytearray = field(default_factory=bytearray)

    def send(self, path: bytes, message: bytes, more: bytes = b"") -> int:
        """Send one request, and return its stream ID."""
        stream = self.stream
        self.stream += 2
        before, after = _FIRST if stream == 1 else _INDEXED
        headers = _COMMON + before + path + after + more
        body = b"\0" + struct.pack(">I", len(message)) + message
        data = _frame(_HEADERS, _END_HEADERS, stream, headers)
        self.push(data + _frame(_DATA, _END_STREAM, stream, body))
        return stream

    def push(self, data: bytes) -> None:
        if self.unsent:
            self.unsent += data
            return
        try:
            sent = self.sock.send(data)
        except BlockingIOError:
            sent = 0
        if sent < len(data):
            self.unsent += data[sent:]


class GroupSimulator:
    """Simulates many replica groups of one lighthouse in a single thread."""

    def __init__(self, address: tuple[str, int], groups: int) -> None:
        """Connect all groups to ``address``."""
        self._poll = select.epoll()
        self._groups: dict[int, Group] = {}
        self._heartbeat = _path("Heartbeat")
        self._quorum = _path("Quorum")
        self._timeout = _literal("grpc-timeout", "60000000u")
        self.max_delay = 0.0
        """The longest delay of a heartbeat, in seconds."""
        self.latencies: list[float] = []
        """The latency of each quorum request, in seconds."""

        now = time.perf_counter()
        for replica in range(groups):
            sock = socket.create_connection(address)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setblocking(False)

            settings = struct.pack(">HIHIHI", 2, 0, 4, _WINDOW, 5, 2**24 - 1)
            group = Group(
                replica, sock, _string_field(1, self._name(replica)), now + replica / groups * HEARTBEAT_SECONDS
            )
            group.push(_PREFACE + _frame(_SETTINGS, 0, 0, settings))
            group.push(_frame(8, 0, 0, struct.pack(">I", _WINDOW - 65535)))

            self._groups[sock.fileno()] = group
            self._poll.register(sock, select.EPOLLIN)

        self._order = list(self._groups.values())
        self._next = 0

    def close(self) -> None:
        for group in self._groups.values():
            group.sock.close()
        self._poll.close()

    @staticmethod
    def _name(replica: int) -> str:
        return f"torchtitan_ft_{replica}:{replica:08x}-c44d-433e-8c94-5e8f1c3c86cb"

    def request_quorums(self, step: int) -> None:
        """Send a quorum request from each group that has none pending."""
        for group in [each for each in self._order if not each.pending]:
            member = (
                _string_field(1, self._name(group.replica))
                + _string_field(2, f"http://worker-{group.replica}:39749")
                + _string_field(3, f"worker-{group.replica}:45865")
                + b"\x20" + _varint(step) + b"\x28" + _varint(RANKS)
                + _string_field(9, _HANDLE) * RANKS
            )  # fmt: skip
            message = b"\x0a" + _varint(len(member)) + member
            sent = time.perf_counter()
            group.pending[group.send(self._quorum, message, self._timeout)] = sent
            self._watch_unsent(group)
            self._send_heartbeats(sent)

    @property
    def waiting(self) -> int:
        """The number of groups that are waiting for a quorum."""
        return sum(1 for group in self._order if group.pending)

    def run_for(self, seconds: float, *, until_answered: bool = False) -> None:
        """Send heartbeats and read responses for ``seconds``, or with ``until_answered`` until all have a quorum."""
        end = time.perf_counter() + seconds
        expected = self.waiting
        completed_before = len(self.latencies)
        while (now := time.perf_counter()) < end:
            if until_answered and len(self.latencies) - completed_before >= expected:
                return

            self._send_heartbeats(now)
            pause = max(0.0, min(self._order[self._next].due, end) - now)
            for fd, event in self._poll.poll(pause):
                group = self._groups[fd]
                if event & select.EPOLLOUT:
                    self._flush(group)
                if event & ~select.EPOLLOUT:
                    self._receive(group)

    def _send_heartbeats(self, now: float) -> None:
        """Send the heartbeats that are due. They are always due in the same order."""
        for _ in self._order:  # At most one pass, so that a simulator that lags still reads responses.
            if (group := self._order[self._next]).due > now:
                return
            self.max_delay = max(self.max_delay, now - group.due)
            group.send(self._heartbeat, group.heartbeat)
            self._watch_unsent(group)
            # Missed heartbeats are skipped.
            group.due = max(group.due + HEARTBEAT_SECONDS, now)
            self._next = (self._next + 1) % len(self._order)

    def _watch_unsent(self, group: Group) -> None:
        if group.unsent:
            self._poll.modify(group.sock, select.EPOLLIN | select.EPOLLOUT)

    def _flush(self, group: Group) -> None:
        unsent = bytes(group.unsent)
        group.unsent = bytearray()
        group.push(unsent)
        if not group.unsent:
            self._poll.modify(group.sock, select.EPOLLIN)

    def _receive(self, group: Group) -> None:
        data = group.sock.recv(1 << 20)
        if not data:
            raise SystemExit(f"the lighthouse ended group {group.replica}'s connection")

        if group.skip >= len(data):
            group.skip -= len(data)
            return
        group.buffer += data[group.skip :]
        group.skip = 0

        for kind, flags, stream, payload in self._frames(group):
            if kind == _GOAWAY:
                raise SystemExit(f"the lighthouse refuses group {group.replica}: {payload!r}")
            if kind in (_SETTINGS, _PING) and not flags & _ACK:
                group.push(_frame(kind, _ACK, 0, payload if kind == _PING else b""))
            if kind == _HEADERS and flags & _END_STREAM and stream in group.pending:
                self.latencies.append(time.perf_counter() - group.pending.pop(stream))

    def _frames(self, group: Group) -> Iterator[tuple[int, int, int, bytes]]:
        """Yield the complete frames in a group's buffer. Data frames are skipped."""
        buffer = group.buffer
        at = 0
        while len(buffer) - at >= 9:
            size = int.from_bytes(buffer[at : at + 3], "big")
            kind = buffer[at + 3]
            flags = buffer[at + 4]
            stream = int.from_bytes(buffer[at + 5 : at + 9], "big")
            end = at + 9 + size

            if kind == _DATA:
                group.skip = max(0, end - len(buffer))
                at = min(end, len(buffer))
                continue
            if end > len(buffer):
                break

            yield kind, flags, stream, bytes(buffer[at + 9 : end])
            at = end

        del buffer[:at]
