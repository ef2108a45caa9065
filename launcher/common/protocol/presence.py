"""The connection over which a rank reports to the lighthouse's supervisor whether a quorum should wait for its group.

The rank sends its `GroupPresence` as one line whenever that changes. If the rank exits, the kernel closes the
connection. `launcher.lighthouse.roll_call` receives both.
"""

from __future__ import annotations

import contextlib
import re
import socket
import threading
import urllib.parse
from typing import NamedTuple

#: Distinguishes these lines from torchft's requests, which arrive on the same port.
PREFIX = b"TFT "
CONNECT_TIMEOUT_SECONDS = 10.0
RETRY_INTERVAL_SECONDS = 1.0
#: Replaces `RETRY_INTERVAL_SECONDS` for a lighthouse without a roll call, which responds with an HTTP error.
UNSUPPORTED_RETRY_INTERVAL_SECONDS = 60.0
_LINE = re.compile(re.escape(PREFIX) + rb"presence ([!-~]{1,300}) (-1|\d{1,18}) (\d{1,15})")


class GroupPresence(NamedTuple):
    """What a rank reports about its own replica group."""

    replica_id: str
    confirmed_quorum_id: int = -1
    """The latest quorum whose weights the group is known to have, or -1 before its first quorum."""
    late_at_step: int = 0
    """The group's committed steps if it has dropped out of that quorum and has not resumed, otherwise 0."""

    @property
    def is_late(self) -> bool:
        return self.late_at_step > 0

    def to_line(self) -> bytes:
        return PREFIX + f"presence {self.replica_id} {self.confirmed_quorum_id} {self.late_at_step}\n".encode()

    @classmethod
    def from_line(cls, line: bytes) -> GroupPresence | None:
        match = _LINE.fullmatch(line.rstrip())
        return cls(match[1].decode(), int(match[2]), int(match[3])) if match else None


class PresenceConnection:
    """Keeps a connection to the lighthouse's supervisor open in a background thread, until `close` is called."""

    def __init__(self, url: str, replica_id: str) -> None:
        parts = urllib.parse.urlsplit(url)
        self._address = parts.hostname, parts.port or 80
        self._presence = GroupPresence(replica_id)
        self._lock = threading.Lock()
        self._connection: socket.socket | None = None
        self._closed = threading.Event()
        threading.Thread(target=self._stay_connected, name="presence", daemon=True).start()

    def update(self, confirmed_quorum_id: int, late_at_step: int) -> None:
        """Send the group's presence if it has changed. Without a connection, it is sent after reconnecting.

        The connection is opened in advance because a new one needs the shared file system, which may be why the group
        is late.
        """
        presence = GroupPresence(self._presence.replica_id, confirmed_quorum_id, late_at_step)
        if presence == self._presence:
            return
        with self._lock, contextlib.suppress(OSError):
            self._presence = presence
            if self._connection is not None:
                self._connection.send(presence.to_line(), socket.MSG_DONTWAIT)

    def close(self) -> None:
        """Close the connection, so that the next quorum does not wait for this group."""
        with self._lock, contextlib.suppress(OSError):
            self._closed.set()
            if self._connection is not None:
                self._connection.shutdown(socket.SHUT_RDWR)

    def _stay_connected(self) -> None:
        while not self._closed.is_set():
            response = b""
            with contextlib.suppress(OSError):
                response = self._hold_connection()
            self._closed.wait(UNSUPPORTED_RETRY_INTERVAL_SECONDS if response else RETRY_INTERVAL_SECONDS)

    def _hold_connection(self) -> bytes:
        """Block until a new connection ends, and return the start of any response."""
        with socket.create_connection(self._address, CONNECT_TIMEOUT_SECONDS) as connection:
            with self._lock:
                if self._closed.is_set():
                    return b""
                connection.sendall(self._presence.to_line())
                connection.settimeout(None)
                self._connection = connection
            try:
                return connection.recv(1)
            finally:
                with self._lock:
                    self._connection = None
