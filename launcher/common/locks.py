"""Locks that are released automatically when the process that holds them exits."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO

#: A handle that holds a lock until it is closed.
Lock = IO[str] | socket.socket
#: Interval between attempts to acquire a lock.
POLL_INTERVAL_SECONDS = 0.05
#: How long a reader waits for `is_lock_shared`, which briefly takes the lock, before it continues without one.
SHARED_LOCK_TIMEOUT_SECONDS = 5.0


def acquire_lock(path: Path, timeout: float = 0.0) -> Lock | None:
    """Lock ``path`` exclusively, or return None after ``timeout`` seconds.

    Close the handle to release the lock. The file is created if it is missing. If the file system does not support
    flock, the lock excludes only processes on this machine.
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
    """Return True if any process, including this one, holds the lock on ``path``.

    The check briefly takes a shared lock. If the file system does not support flock, only holders on this machine are
    detected. Raises OSError if the file is missing or cannot be opened.
    """
    with path.open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)  # Shared, so that concurrent checks do not conflict.
        except BlockingIOError:
            return True
        except OSError:
            return _is_socket_lock_held(path)
    return False


@contextlib.contextmanager
def hold_shared_lock(path: Path) -> Iterator[None]:
    """Share the lock on an existing file with its other readers. Without flock, only the first one holds a lock."""
    with path.open() as file, contextlib.ExitStack() as stack:
        deadline = time.monotonic() + SHARED_LOCK_TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(POLL_INTERVAL_SECONDS)
                continue
            except OSError:
                stack.enter_context(_acquire_socket_lock(path) or contextlib.nullcontext())
            break
        yield


def is_lock_shared(path: Path) -> bool:
    """Return True if a process is in `hold_shared_lock`. Raises OSError if the file is missing or read-only."""
    with path.open("r+") as file:  # NFS grants an exclusive lock only on a file that is open for writing.
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except OSError:
            return _is_socket_lock_held(path)
    return False


def _acquire_socket_lock(path: Path) -> Lock | None:
    """Acquire a lock that excludes only processes on this machine."""
    lock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        lock.bind(_socket_name(path))
    except OSError:
        lock.close()
        return None
    return lock


def _is_socket_lock_held(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_socket_name(path)) == 0


def _socket_name(path: Path) -> bytes:
    """Return the name for ``path`` in Linux's abstract socket namespace, which a leading null byte selects."""
    return b"\0tft-" + hashlib.sha256(bytes(path.resolve())).hexdigest().encode()
