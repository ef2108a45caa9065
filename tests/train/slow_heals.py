"""Imported by the ranks of `test_slow_heals.py`, to shorten the heal's timeouts and to delay rank 1's transfer.

While the file that FAILING_HEALS names exists, that transfer is also cut before its end.
"""

from __future__ import annotations

import os
import socket
import time

from launcher.train.membership import heal_backoff, heal_transport, heal_wait

TIMEOUT_SECONDS = 6.0
SLOW_HEAL_SECONDS, FAILING_HEAL_SECONDS = 2.5 * TIMEOUT_SECONDS, 1.5


def send_slowly(connection: socket.socket, data: memoryview) -> None:
    """Send a stream's first chunk piece by piece, and the others at once."""
    if os.environ["RANK"] == "1" and connection not in _delayed:
        _delayed.append(connection)
        fails = os.path.exists(os.environ["FAILING_HEALS"])
        pieces = min(len(data), 50)
        for _ in range(pieces):
            time.sleep((FAILING_HEAL_SECONDS if fails else SLOW_HEAL_SECONDS) / pieces)
            data = data[connection.send(data[:1]) :]
        if fails:
            raise ConnectionError
    connection.sendall(data)


_delayed: list[socket.socket] = []
if "FAILING_HEALS" in os.environ:
    heal_transport.send_patiently = send_slowly
    heal_transport.BASE_TIMEOUT_SECONDS = TIMEOUT_SECONDS
    heal_wait.PROGRESS_INTERVAL_SECONDS = 1.0
    heal_backoff.FREE_STALL_SECONDS = 1.0
