"""What a rank gets from its node: processors, and a network. If a run becomes slower, the monitor says which of them is
to blame.

Linux counts both anyway, so no step takes longer for it.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from launcher.train.exchange.gloo import dup_inet_socket, open_sockets

#: Where Linux says how many nanoseconds the main thread has run, and has waited for a processor.
SCHEDSTAT_PATH = Path("/proc/self/schedstat")
#: Bytes that a connection must have sent since the last time: who sends little is not slowed down by a thin network.
MIN_SAMPLE_BYTES = 1 << 20
#: Places in Linux's ``struct tcp_info``: bytes that have arrived; microseconds in which there was something to send;
#: and those of them in which the other side did not read.
_BYTES_ACKED_OFFSET, _BUSY_TIME_OFFSET, _RWND_LIMITED_OFFSET = 120, 168, 176


class TcpSendStats(NamedTuple):
    """What one connection has sent since it began."""

    bytes_acked: int
    """Bytes."""
    busy_us: int
    """Microseconds that it took."""


class NodeLoad:
    """Tells what has slowed this rank down since the last time."""

    def __init__(self) -> None:
        self._cpu_wait = cpu_wait_seconds()
        self._send_stats: dict[tuple[Any, Any], TcpSendStats] = {}

    def take_report(self, steps: int) -> dict[str, float]:
        """``delayed``: seconds of a step for which this process had no processor. ``sends``: bytes per second of its
        fastest connection to another node; left out without one. ``steps``: how many there were since the last time."""
        before, self._cpu_wait = self._cpu_wait, cpu_wait_seconds()
        load: dict[str, float] = {"delayed": round((self._cpu_wait - before) / steps, 4)}

        sent_before, self._send_stats = self._send_stats, dict(tcp_send_stats())
        speeds = []
        for place, (arrived, busy) in self._send_stats.items():
            earlier = sent_before.get(place, TcpSendStats(0, 0))
            if arrived - earlier.bytes_acked >= MIN_SAMPLE_BYTES and busy > earlier.busy_us:
                speeds.append(1e6 * (arrived - earlier.bytes_acked) / (busy - earlier.busy_us))
        return load | ({"sends": round(max(speeds))} if speeds else {})


def cpu_wait_seconds() -> float:
    """Seconds for which this process wanted to run, and other processes had the processors."""
    with contextlib.suppress(OSError, IndexError, ValueError):  # a kernel that does not count it
        return int(SCHEDSTAT_PATH.read_text().split()[1]) / 1e9
    return 0.0


def tcp_send_stats() -> Iterator[tuple[tuple[Any, Any], TcpSendStats]]:
    """The TCP connections of this process to other nodes."""
    for copy in filter(None, map(dup_inet_socket, open_sockets().values())):
        with copy, contextlib.suppress(OSError, struct.error):  # it is no connection
            info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            own, peer = copy.getsockname(), copy.getpeername()
            arrived, busy, unread = (
                struct.unpack_from("Q", info, at)[0]
                for at in (_BYTES_ACKED_OFFSET, _BUSY_TIME_OFFSET, _RWND_LIMITED_OFFSET)
            )
            if own[0] != peer[0]:
                yield (own, peer), TcpSendStats(arrived, busy - unread)
