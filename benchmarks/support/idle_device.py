"""Measure how long a GPU would be idle while a trainer on CPU does its host work. See ``benchmarks/host_time.py``.

The model of the GPU has three rules:

- The host launches a micro-batch faster than the GPU computes it, so the GPU stays busy until the host next waits for
  it. The gradient transfer is hidden in the backward pass.
- The host waits only where it would with NCCL: in torchft's check for errors, and when it reads a result.
- An optimizer step keeps the GPU busy for `OPTIMIZER_SECONDS`.

Time is the CPU time of the training thread, so it does not depend on how many ranks share a core. It excludes waits for
the network and the work of other threads.
"""

from __future__ import annotations

import contextlib
import functools
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

#: Fused AdamW reads and writes 7 GB per GPU for Llama 3.1 8B in a group of four nodes, at about 2.8 TB/s. In a smaller
#: group, it takes longer and hides more of the host's work.
OPTIMIZER_SECONDS = 0.0025


class IdleDevice:
    """A modeled GPU that adds up its idle time."""

    def __init__(self, clock: Callable[[], float] = time.thread_time) -> None:
        self._clock = clock
        self._busy_until = self._since = clock()
        self._idle = 0.0
        self.idle_before_latest_micro_batch = 0.0
        """Seconds for which the device was idle between the starts of the last two micro-batches."""

    def _account(self) -> None:
        """Add the idle time since the previous call."""
        now = self._clock()
        self._idle += max(0.0, now - max(self._since, self._busy_until))
        self._since = now

    def enqueue(self, seconds: float) -> None:
        """Keep the device busy for ``seconds`` after the work that it already has."""
        self._account()
        self._busy_until = max(self._since, self._busy_until) + seconds

    @contextlib.contextmanager
    def micro_batch(self) -> Iterator[None]:
        """Publish the idle time since the previous micro-batch, and keep the device busy until the host waits."""
        self.enqueue(math.inf)
        self.idle_before_latest_micro_batch = self._idle
        self._idle = 0.0
        yield

    @contextlib.contextmanager
    def synchronized(self) -> Iterator[None]:
        """Let the device finish its work after the block, if the block runs in the training thread."""
        yield
        if threading.current_thread() is threading.main_thread():
            self._account()
            self._busy_until = self._since


def wrap(owner: object, name: str, context: Callable[[], contextlib.AbstractContextManager[None]]) -> None:
    """Patch the function or method ``name`` of ``owner`` to run inside ``context``."""
    function = getattr(owner, name)

    @functools.wraps(function)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        with context():
            return function(*args, **kwargs)

    setattr(owner, name, wrapped)


def attach(device: IdleDevice) -> None:
    """Patch all trainers in this process to drive ``device``."""
    import torchft
    from torchtitan import train
    from torchtitan.components.optimizer import OptimizersContainer
    from torchtitan.distributed import utils

    from launcher.train import titan
    from launcher.train.quorum import step_messages

    @contextlib.contextmanager
    def optimizer_step() -> Iterator[None]:
        yield
        device.enqueue(OPTIMIZER_SECONDS)

    wrap(titan.TitanModel, "forward_backward", device.micro_batch)
    wrap(train.Trainer, "forward_backward_step", device.micro_batch)
    wrap(OptimizersContainer, "step", optimizer_step)
    wrap(torchft.ProcessGroupGloo, "errored", device.synchronized)  # torchft's NCCL group synchronizes here.
    wrap(step_messages.DeviceResults, "to_host", device.synchronized)
    wrap(utils, "_dist_reduce", device.synchronized)  # It ends with `item()`.
