"""Access to the host's network from a pytest-xdist worker, which has its own network namespace."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator

#: Of ``<linux/sched.h>``.
CLONE_NEWNET = 0x40000000
NETWORK = "/proc/thread-self/ns/net"
#: The network of this machine, which the workers of pytest-xdist leave.
MACHINES_NETWORK = os.open(NETWORK, os.O_RDONLY)


@contextlib.contextmanager
def network_of_machine() -> Iterator[None]:
    """Use the network of this machine, with the internet."""
    own, libc = os.open(NETWORK, os.O_RDONLY), ctypes.CDLL(None)
    libc.setns(MACHINES_NETWORK, CLONE_NEWNET)
    try:
        yield
    finally:
        libc.setns(own, CLONE_NEWNET)
        os.close(own)
