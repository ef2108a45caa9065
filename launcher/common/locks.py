"""Locks of which one process has each, for as long as it lives."""

from __future__ import annotations

import fcntl
import hashlib
import socket
import time
from pathlib import Path
from typing import IO

#: What holds a lock as long as it is open.
Lock = IO[str] | socket.socket
#: Seconds between two tries to take a lock.
POLL_INTERVAL_SECONDS = 0.05


def acquire_lock(path: Path, timeout: float = 0.0) -> Lock | None:
    """Take the lock at ``path``, for as long as what is returned is open.

    Where the file system has no locks, the lock is one of this machine only.

    Args:
        seconds: for which to wait until somebody else gives it up.

    Returns:
        None while somebody else has it.

    Raises:
        OSError: the file cannot be made.
    """
    deadline = time.monotonic() + timeout
    while (lock := _try_acquire(path)) is None and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_SECONDS)
    return lock


def _try_acquire(path: Path) -> Lock | None:
    lock = path.open("a")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        lock.close()
        return None
    except OSError:
        lock.close()
        return _acquire_socket_lock(path)
    return lock


def is_lock_held(path: Path) -> bool:
    """Whether a process has the lock at ``path``."""
    with path.open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)  # others may ask at the same time
        except BlockingIOError:
            return True
        except OSError:
            return _is_socket_lock_held(path)
    return False


def _acquire_socket_lock(path: Path) -> Lock | None:
    """Take a lock of this machine: a name that only one socket can have."""
    lock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        lock.bind(_socket_name(path))
    except OSError:
        lock.close()
        return None
    return lock


def _is_socket_lock_held(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as asks:
        return asks.connect_ex(_socket_name(path)) == 0


def _socket_name(path: Path) -> bytes:
    """Name of a socket that is no file (it begins with a zero)."""
    return b"\0tft-" + hashlib.sha256(bytes(path.resolve())).hexdigest().encode()
