"""Keep a member that is lost while a quorum connects from blocking the others.

Works around: torch can interrupt neither a request to a store nor the connection of a gloo or NCCL group. Such calls
therefore run in a thread that the training thread can abandon.

``test_rendezvous.py`` checks these invariants:

1. The caller waits only until its deadline, or until a member is lost.
2. A result goes either to the caller or to its ``discard`` function, and never to both.
3. An abandoned call keeps nothing alive once it has returned.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Container, Iterator
from typing import Generic, TypeVar

from launcher.common.logs import ignore_errors

T = TypeVar("T")

#: Interval between checks for a lost member.
POLL_INTERVAL_SECONDS = 0.05


class AbandonableCall(Generic[T]):
    """Runs one blocking call in a new thread."""

    def __init__(self, discard: Callable[[T], object] = lambda _: None) -> None:
        """The call's thread passes a result that arrives too late to ``discard``."""
        self.is_abandoned = False
        self.finished = threading.Event()
        self._discard = discard
        self._lock = threading.Lock()
        self._results: list[T] = []
        self._errors: list[Exception] = []

    def run(self, work: Callable[[], T], deadline: float, has_lost_member: Callable[[], bool] = lambda: False) -> T:
        """Run ``work``, but abandon it after a loss or the monotonic ``deadline``."""
        threading.Thread(target=self._run_in_thread, args=[work], name="rendezvous", daemon=True).start()
        while not self.finished.wait(POLL_INTERVAL_SECONDS):
            if has_lost_member() or time.monotonic() > deadline:
                break

        with self._lock:
            if self._results:
                return self._results.pop()
            if self._errors:
                raise self._errors.pop()  # A stored error would keep its frames and their sockets in a cycle.
            self.is_abandoned = True
        if has_lost_member():
            raise ConnectionError("a peer replica group was lost while the groups connected")
        raise TimeoutError("timed out connecting to the other replica groups")

    def _run_in_thread(self, work: Callable[[], T]) -> None:
        try:
            result = work()
            with self._lock:
                if not self.is_abandoned:
                    self._results.append(result)
                    return
            self._discard(result)
        except Exception as error:
            with self._lock:
                if not self.is_abandoned:  # Otherwise the caller has already reported the cause.
                    self._errors.append(error)
        finally:
            self.finished.set()


# -- Stores --------------------------------------------------------------------------------------


def split_store_address(store_addr: str) -> tuple[str, int]:
    """Return the host and the port of ``host:port/prefix``."""
    host, _, port = store_addr.partition("/")[0].rpartition(":")
    return host.strip("[]"), int(port)


# -- The sockets of native libraries -------------------------------------------------------------


def inet_sockets(excluded: Container[str] = ()) -> Iterator[socket.socket]:
    """Yield a temporary duplicate of each IP socket of this process."""
    for name, fd in open_sockets().items():
        copy = None if name in excluded else dup_inet_socket(fd)
        if copy is not None:
            with copy:
                yield copy


def open_sockets() -> dict[str, int]:
    """Map kernel names (``socket:[inode]``) to this process's socket descriptors."""
    by_name = {}
    for fd in os.listdir("/proc/self/fd"):
        with ignore_errors(OSError):  # closed in the meantime
            by_name[os.readlink(f"/proc/self/fd/{fd}")] = int(fd)
    return {name: fd for name, fd in by_name.items() if name.startswith("socket:")}


def dup_inet_socket(fd: int) -> socket.socket | None:
    """Duplicate the socket ``fd``, or return None if it is closed or is not an IP socket."""
    with ignore_errors(OSError):  # another thread closed it in the meantime
        duplicate = os.dup(fd)
        with ignore_errors(OSError):  # the number was reused for a file
            copy = socket.socket(fileno=duplicate)
            if copy.family in (socket.AF_INET, socket.AF_INET6):
                return copy
            copy.detach()
        os.close(duplicate)
    return None
