"""Drop the packets that arrive at this process's own sockets, which needs no privileges."""

from __future__ import annotations

import ctypes
import socket
import struct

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
