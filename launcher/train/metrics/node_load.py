"""Measure a rank's CPU contention and network throughput, so that the monitor can explain a slowdown.

A report queries every socket of the process, so take it while the GPU has work queued.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

from launcher.common.logs import ignore_errors
from launcher.train.exchange.rendezvous import dup_inet_socket, open_sockets

#: Contains the nanoseconds that the main thread has spent running and waiting for a CPU.
SCHEDSTAT_PATH = Path("/proc/self/schedstat")
#: Minimum bytes that a connection must have sent since the previous report. A slow network does not limit a connection
#: with little traffic.
MIN_SAMPLE_BYTES = 1 << 20
#: Offsets in Linux's ``struct tcp_info``: acknowledged bytes, microseconds with data to send, and how many of those
#: microseconds were limited by the receive window.
_BYTES_ACKED_OFFSET = 120
_BUSY_TIME_OFFSET = 168
_RWND_LIMITED_OFFSET = 176


class TcpSendStats(NamedTuple):
    """Cumulative send statistics of one TCP connection."""

    bytes_acked: int
    """Bytes that the peer has acknowledged."""
    busy_us: int
    """Microseconds spent sending, excluding time spent waiting for the peer to read."""


class LoadReport(TypedDict, total=False):
    """The fields of a ``weights`` event that describe the load on the node."""

    delayed: float
    sends: float


class NodeLoad:
    """Reports CPU wait time and network throughput since the previous report."""

    def __init__(self) -> None:
        self._cpu_wait = cpu_wait_seconds()
        self._send_stats: dict[tuple[Any, Any], TcpSendStats] = {}

    def take_report(self, steps: int) -> LoadReport:
        """Return the load during the ``steps`` steps since the previous call.

        Returns:
            ``delayed``, the seconds per step spent waiting for a CPU, and ``sends``, the bytes per second of the
            fastest connection to another node. ``sends`` is omitted if no such connection sent enough data.
        """
        before = self._cpu_wait
        self._cpu_wait = cpu_wait_seconds()
        load: LoadReport = {"delayed": round((self._cpu_wait - before) / steps, 4)}

        sent_before = self._send_stats
        self._send_stats = dict(tcp_send_stats())
        speeds = []
        for addresses, (acked, busy) in self._send_stats.items():
            earlier = sent_before.get(addresses, TcpSendStats(0, 0))
            if acked - earlier.bytes_acked >= MIN_SAMPLE_BYTES and busy > earlier.busy_us:
                speeds.append(1e6 * (acked - earlier.bytes_acked) / (busy - earlier.busy_us))
        if speeds:
            load["sends"] = round(max(speeds))
        return load


def cpu_wait_seconds() -> float:
    """Return the main thread's total wait for a CPU, or 0 if that is unavailable."""
    with ignore_errors(OSError, IndexError, ValueError):  # The kernel does not track it.
        return int(SCHEDSTAT_PATH.read_text().split()[1]) / 1e9
    return 0.0


def tcp_send_stats() -> Iterator[tuple[tuple[Any, Any], TcpSendStats]]:
    """Yield the addresses and statistics of this process's connections to other nodes."""
    for copy in filter(None, map(dup_inet_socket, open_sockets().values())):
        with copy, ignore_errors(OSError, struct.error):  # Not a connected TCP socket.
            info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            local, peer = copy.getsockname(), copy.getpeername()
            acked, busy, rwnd_limited = (
                struct.unpack_from("Q", info, offset)[0]
                for offset in (_BYTES_ACKED_OFFSET, _BUSY_TIME_OFFSET, _RWND_LIMITED_OFFSET)
            )
            if local[0] != peer[0]:
                yield (local, peer), TcpSendStats(acked, busy - rwnd_limited)
