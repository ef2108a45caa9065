"""Detect lost members of a process group through idle TCP connections with keepalive.

The data connections cannot do this, because the kernel also stalls on a live peer that is busy computing and not
reading. On the idle connections, a thread is always reading.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence

from launcher.common.network import enable_keepalive

#: A member counts as lost if its node does not respond for this long.
PEER_TIMEOUT_SECONDS = 3.0
#: How long `close` waits for the reader thread to exit.
JOIN_TIMEOUT_SECONDS = 1.0
#: Sent by a member before it leaves gracefully.
GOODBYE = b"."


class PeerWatch:
    """Detects the first lost member of a process group and then runs callbacks in a background thread.

    It keeps an idle TCP connection to each member. A member is lost if its connection ends without `GOODBYE`.
    """

    def __init__(self, on_loss: Sequence[Callable[[], object]], host: str) -> None:
        """Listen on a free port of ``host``, this rank's address. Watching starts only with `connect`.

        The ``on_loss`` callbacks run once, in the reader thread, when a member is lost or leaves after a failure.
        """
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, 0), family=family, backlog=1024)
        self.address = host, int(self._listener.getsockname()[1])
        """The host and port to which other members connect."""

        self._on_loss = on_loss
        self._peers: list[socket.socket] = []
        self._closed = threading.Event()
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        self._reader = threading.Thread(target=self._reader_loop, name="watch", daemon=True)

    def connect(self, addresses: Sequence[tuple[str, int]], rank: int, timeout_seconds: float) -> None:
        """Connect to all other members, which must also call this, and start watching, or raise OSError on failure.

        ``addresses`` lists the members in rank order. Each member connects to the lower ranks and accepts the higher
        ones within ``timeout_seconds``. The listener is then closed, so this can be called only once.
        """
        deadline = time.monotonic() + timeout_seconds
        with self._listener:
            for host, port in addresses[:rank]:
                self._add_peer(socket.create_connection((host, port), _seconds_until(deadline)))
            # An unrelated client that connects and disconnects looks like a lost member, and causes a new rendezvous.
            while len(self._peers) < len(addresses) - 1:
                self._listener.settimeout(_seconds_until(deadline))
                self._add_peer(self._listener.accept()[0])
        self._reader.start()

    def _add_peer(self, peer: socket.socket) -> None:
        """Make a connection blocking, enable keepalive on it, and add it to the watched peers."""
        peer.settimeout(None)
        enable_keepalive(peer, PEER_TIMEOUT_SECONDS)
        self._peers.append(peer)

    def _reader_loop(self) -> None:
        """Watch until `close` is called, or until a peer disconnects without a goodbye, which runs the callbacks."""
        peers_by_fd = {peer.fileno(): peer for peer in self._peers}
        poll = select.poll()
        for fd in (*peers_by_fd, self._wakeup_reader.fileno()):
            poll.register(fd, select.POLLIN)

        while True:
            for fd, _ in poll.poll():
                if self._closed.is_set():
                    return
                data = b""
                with contextlib.suppress(OSError):  # the peer's node is lost
                    data = peers_by_fd[fd].recv(64)
                if data != GOODBYE:
                    for callback in self._on_loss:
                        callback()
                    return
                poll.unregister(fd)

    def close(self, *, graceful: bool) -> None:
        """Stop the reader thread and close all connections, which peers treat as a loss unless ``graceful`` is set."""
        self._closed.set()
        self._wakeup_writer.close()  # wakes the reader thread

        for peer in self._peers:
            with contextlib.suppress(OSError):  # the peer has already disconnected
                if graceful:
                    peer.sendall(GOODBYE)
                peer.shutdown(socket.SHUT_RDWR)

        if self._reader.ident is not None and self._reader is not threading.current_thread():
            self._reader.join(JOIN_TIMEOUT_SECONDS)
        for sock in (*self._peers, self._wakeup_reader, self._listener):
            sock.close()


def _seconds_until(deadline: float) -> float:
    """Return the time left until ``deadline``, but at least 10 ms, so that it is a valid socket timeout."""
    return max(0.01, deadline - time.monotonic())
