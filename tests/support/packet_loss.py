"""Drop the packets that arrive at this process's own sockets. Tests that do so need `SOCKET_FILTERS`."""

from __future__ import annotations

import ctypes
import os
import select
import signal
import socket
import struct

from launcher.train.exchange.rendezvous import inet_sockets

SO_ATTACH_FILTER = 26
SO_DETACH_FILTER = 27
#: A BPF program whose only instruction is "return 0".
DROP_EVERYTHING = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))


def drop_packets(connection: socket.socket) -> None:
    """Make ``connection`` silent: it sends no keepalive probe, and neither acknowledges nor refuses a packet."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
    connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(DROP_EVERYTHING)))


def accept_packets(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)


def lose_power() -> None:
    """Stop this process with silent sockets, as if its node had lost power."""
    accepted = []
    for connection in inet_sockets():
        drop_packets(connection)
        is_listener = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        while is_listener and select.select([connection], [], [], 0)[0]:  # The kernel would respond for its backlog.
            accepted.append(connection.accept()[0])
            drop_packets(accepted[-1])
    os.kill(os.getpid(), signal.SIGSTOP)
