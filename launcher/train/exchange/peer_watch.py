"""Connections between the members of a process group that carry nothing. They end when a member is lost.

Connections with data cannot tell: their kernel also waits for a peer that is alive and does not read, because it
computes. Here a thread always reads.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence

from launcher.common.network import enable_keepalive

#: Seconds after which a member is lost if its node does not answer.
PEER_TIMEOUT_SECONDS = 3.0
#: Seconds for the thread that reads to end.
JOIN_TIMEOUT_SECONDS = 1.0
#: What a member sends before it leaves without a failure.
GOODBYE = b"."


class PeerWatch:
    """Connections to all other members of one process group."""

    def __init__(self, on_loss: Sequence[Callable[[], object]], host: str) -> None:
        """``on_loss`` is called once, in another thread, when a member is lost or has left after a failure. ``host`` is
        the address of this rank."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, 0), family=family, backlog=1024)
        self.address = host, int(self._listener.getsockname()[1])
        """Where other members connect."""

        self._on_loss = on_loss
        self._peers: list[socket.socket] = []
        self._closed = threading.Event()
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        self._reader = threading.Thread(target=self._reader_loop, name="watch", daemon=True)

    def connect(self, places: Sequence[tuple[str, int]], rank: int, seconds: float) -> None:
        """Connect to all others, which do the same. ``places`` are those of all members. Raises an OSError if not all
        came in time."""
        deadline = time.monotonic() + seconds
        with self._listener:
            for host, port in places[:rank]:
                self._add_peer(socket.create_connection((host, port), _seconds_until(deadline)))
            # If a stranger connects, and leaves, this is taken for a loss. Then the members meet again.
            while len(self._peers) < len(places) - 1:
                self._listener.settimeout(_seconds_until(deadline))
                self._add_peer(self._listener.accept()[0])
        self._reader.start()

    def _add_peer(self, peer: socket.socket) -> None:
        peer.settimeout(None)
        enable_keepalive(peer, PEER_TIMEOUT_SECONDS)
        self._peers.append(peer)

    def _reader_loop(self) -> None:
        """Read until a member is lost, or this one leaves."""
        waiting = {peer.fileno(): peer for peer in self._peers}
        poll = select.poll()
        for number in (*waiting, self._wakeup_reader.fileno()):
            poll.register(number, select.POLLIN)

        while True:
            for number, _ in poll.poll():
                if self._closed.is_set():
                    return
                said = b""
                with contextlib.suppress(OSError):  # its node is lost
                    said = waiting[number].recv(64)
                if said != GOODBYE:
                    for act in self._on_loss:
                        act()
                    return
                poll.unregister(number)

    def close(self, *, graceful: bool) -> None:
        """End the connections. The others take this for a loss, unless it leaves in peace."""
        self._closed.set()
        self._wakeup_writer.close()  # the reader wakes up

        for peer in self._peers:
            with contextlib.suppress(OSError):  # it is gone already
                if graceful:
                    peer.sendall(GOODBYE)
                peer.shutdown(socket.SHUT_RDWR)

        if self._reader.ident is not None and self._reader is not threading.current_thread():
            self._reader.join(JOIN_TIMEOUT_SECONDS)
        for each in (*self._peers, self._wakeup_reader, self._listener):
            each.close()


def _seconds_until(deadline: float) -> float:
    """Seconds."""
    return max(0.01, deadline - time.monotonic())
