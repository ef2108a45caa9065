"""One NCCL communicator between replica groups, from its rendezvous to its abort.

Each quorum gets a new `NcclConnection`, so a timer or a thread that outlives its quorum cannot harm the next one. While
a communicator connects, only the connecting thread has a reference to it. Works around: if another thread aborts it
then, torch 2.16 polls freed memory.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Container, Iterator, Sequence
from datetime import timedelta

import torch
from torch.distributed import AllreduceOptions, ProcessGroup, Work
from torch.distributed.distributed_c10d import AllToAllOptions
from torchft.futures import context_timeout

from launcher.common.logs import ignore_errors
from launcher.common.system import wait_until
from launcher.train.exchange.rendezvous import POLL_INTERVAL_SECONDS, AbandonableCall, inet_sockets, open_sockets

#: torchft's error for aborted connections. It is only the consequence of another error.
ABORTED = "aborted"
#: How long `abort` waits for NCCL to enqueue an operation, which typically takes 0.1 ms. A launch that takes longer is
#: hung, and only aborting the connections can release it.
LAUNCH_TIMEOUT_SECONDS = 1.0
#: How long the training thread waits for a failed connection to free its communicator. An abort takes about 0.5 s.
CLEANUP_TIMEOUT_SECONDS = 2.0
#: Interval between checks whether the GPU has completed a first operation.
DEVICE_POLL_SECONDS = 0.001


class NcclConnection:
    """Owns one of torch's NCCL groups, which any thread may abort."""

    def __init__(self, backend: ProcessGroup | None = None, connect_seconds: float = 0.0) -> None:
        """``connect_seconds`` is the time for which a launch may open channels, and must not be aborted."""
        self.is_aborted = False
        self._backend = backend
        self._connect_seconds = connect_seconds
        self._launch_lock = threading.RLock()
        """Keeps the launch of an operation and an abort from running at the same time.

        Otherwise one would free memory that the other uses, and the process would crash or hang.
        """
        self._abort_lock = threading.Lock()
        """Allows one abort at a time. Works around: torch 2.16 frees the communicator in each concurrent abort."""

    @property
    def backend(self) -> ProcessGroup:
        backend = self._backend
        if backend is None:
            raise RuntimeError(ABORTED if self.is_aborted else "the NCCL group has not joined a quorum yet")
        return backend

    @contextlib.contextmanager
    def guard_launch(self, timeout: timedelta) -> Iterator[None]:
        """Guard a launch against a concurrent abort, and abort it if it hangs."""
        if not self._launch_lock.acquire(timeout=timeout.total_seconds()):
            raise TimeoutError("timed out waiting for NCCL to abort its connections")
        try:
            with context_timeout(self.abort, timeout):
                yield
        finally:
            self._launch_lock.release()

    def abort(self) -> None:
        """Abort the connection once a launch in progress finishes or hangs."""
        acquired = self._launch_lock.acquire(timeout=self._connect_seconds + LAUNCH_TIMEOUT_SECONDS)
        try:
            with self._abort_lock:
                self.is_aborted = True  # Before the abort ends the kernels, whose results are invalid.
                backend = self._backend
                self._backend = None
                if backend is not None:
                    backend.abort()
        finally:
            if acquired:
                self._launch_lock.release()


def open_connection(
    create_backend: Callable[[], ProcessGroup],
    allreduce_probes: Sequence[torch.Tensor],
    timeout: timedelta,
    has_lost_member: Callable[[], bool],
) -> NcclConnection:
    """Create a communicator, and open all of its channels in a new thread.

    NCCL connects lazily: in the first send, and in the first use of each all-reduce algorithm, which it selects by the
    tensor's size. During a step, one group may get there long before another, and the GPU may be out of memory. This
    therefore sends to all members, and all-reduces each of the ``allreduce_probes``.
    """
    device = torch.device("cuda", torch.accelerator.current_device_index())
    call = AbandonableCall(discard=NcclConnection.abort)

    def wait_for_device(work: Work) -> None:
        """Poll instead of blocking, because only this thread can abort a kernel that waits for a lost member."""
        work.block_current_stream()
        completion = torch.accelerator.current_stream().record_event()
        wait_until(lambda: completion.query() or call.is_abandoned, timeout.total_seconds(), DEVICE_POLL_SECONDS)
        if call.is_abandoned or not completion.query():
            raise TimeoutError("timed out waiting for NCCL's first transfer between the replica groups")

    def connect() -> NcclConnection:
        torch.accelerator.set_device_index(device.index)
        connection = NcclConnection(create_backend())
        try:
            for work in launch_first_operations(connection.backend, device, allreduce_probes, timeout):
                wait_for_device(work)
        except Exception:
            connection.abort()
            raise
        return connection

    earlier_sockets = open_sockets()
    deadline = time.monotonic() + 2 * timeout.total_seconds()  # For the initialization, and for the first operations.
    try:
        return call.run(connect, deadline, has_lost_member)
    except Exception:
        shut_down_new_sockets(earlier_sockets, until=call.finished)
        raise


def launch_first_operations(
    backend: ProcessGroup, device: torch.device, allreduce_probes: Sequence[torch.Tensor], timeout: timedelta
) -> Iterator[Work]:
    """Launch the probes without timers, which would abort them from another thread."""
    sizes = [1] * backend.size()
    sent = torch.zeros(len(sizes), device=device)
    received = torch.empty_like(sent)
    alltoall_options = AllToAllOptions()
    alltoall_options.timeout = timeout
    yield backend.alltoall_base(received, sent, sizes, sizes, alltoall_options)

    allreduce_options = AllreduceOptions()
    allreduce_options.timeout = timeout
    for probe in allreduce_probes:
        yield backend.allreduce([probe], allreduce_options)


def shut_down_new_sockets(earlier_sockets: Container[str], until: threading.Event) -> None:
    """Unblock a failed connection's thread, so that it aborts before training resumes.

    Works around: the thread of NCCL's bootstrap root waits forever for a lost member, even after an abort. The other
    sockets that a rank opens meanwhile, such as those to the lighthouse, reconnect after an error.
    """
    deadline = time.monotonic() + CLEANUP_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        for copy in inet_sockets(excluded=earlier_sockets):
            with ignore_errors(OSError):  # The socket is not connected.
                copy.shutdown(socket.SHUT_RDWR)
        if until.wait(POLL_INTERVAL_SECONDS):
            return
