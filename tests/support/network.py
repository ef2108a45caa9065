"""Access to the host's network from a pytest-xdist worker, which has its own network namespace."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator

#: From ``<linux/sched.h>``.
CLONE_NEWNET = 0x40000000
NETWORK_NAMESPACE = "/proc/thread-self/ns/net"
#: The host's network namespace, which the pytest-xdist workers leave.
HOST_NAMESPACE = os.open(NETWORK_NAMESPACE, os.O_RDONLY)


@contextlib.contextmanager
def host_network() -> Iterator[None]:
    """Temporarily enter the host's network namespace, which has internet access."""
    current, libc = os.open(NETWORK_NAMESPACE, os.O_RDONLY), ctypes.CDLL(None)
    libc.setns(HOST_NAMESPACE, CLONE_NEWNET)
    try:
        yield
    finally:
        libc.setns(current, CLONE_NEWNET)
        os.close(current)
