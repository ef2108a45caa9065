"""What drills do to a rank that they cannot do from outside (`launcher/tools/drills.py`).

Each is a signal that no other program uses.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from typing import Any

HANG = signal.SIGRTMIN + 10
OUT_OF_MEMORY = signal.SIGRTMIN + 11
WRONG_GRADIENTS = signal.SIGRTMIN + 12
"""`launcher/train/sdc_check.py` listens for this one."""
HANG_IN_DATA = signal.SIGRTMIN + 13
SKIP_COLLECTIVE = signal.SIGRTMIN + 14
SLOW = signal.SIGRTMIN + 15
SLOW_DISK = signal.SIGRTMIN + 16
SLOW_SAVE = signal.SIGRTMIN + 17
CPU_CONTENTION = signal.SIGRTMIN + 18
END_SLOWDOWNS = signal.SIGRTMIN + 19  # ends what the four before it have begun

#: Seconds after which a rank without memory asks for some again.
OOM_INTERVAL_SECONDS = 0.37
#: Seconds for which a slow rank waits each time, at least and at most. The other replica groups wait for a save, too:
#: if it takes very long, they take the group for lost.
DELAY_RANGE_SECONDS = 0.5, 30.0
SAVE_DELAY_RANGE_SECONDS = 2.0, 8.0
#: Processes that take a rank its processor.
NUM_CPU_HOGS = 4
#: Each ends a slowness that has begun.
undo_callbacks: list[Callable[[], None]] = []


def install_signal_handlers() -> None:
    signal.signal(HANG, hang)
    signal.signal(OUT_OF_MEMORY, trigger_out_of_memory)
    signal.signal(HANG_IN_DATA, lambda *_: before_each_sample(hang))
    signal.signal(SKIP_COLLECTIVE, skip_next_all_reduce)
    signal.signal(SLOW, lambda *_: InjectedDelay(before_each_micro_batch))
    signal.signal(SLOW_DISK, lambda *_: InjectedDelay(before_each_sample))
    signal.signal(SLOW_SAVE, lambda *_: InjectedDelay(before_each_save, SAVE_DELAY_RANGE_SECONDS))
    signal.signal(CPU_CONTENTION, lambda *_: CpuContention())
    signal.signal(END_SLOWDOWNS, end_slowdowns)


def hang(*_: object) -> None:
    while True:
        time.sleep(600)


def trigger_out_of_memory(*_: object) -> None:
    # Again and again, because torchft takes an error in a collective for a failed step, and goes on.
    signal.signal(signal.SIGALRM, trigger_out_of_memory)
    signal.setitimer(signal.ITIMER_REAL, OOM_INTERVAL_SECONDS)
    bytearray(1 << 60)


def end_slowdowns(*_: object) -> None:
    while undo_callbacks:
        undo_callbacks.pop()()


class InjectedDelay:
    """Has a rank wait before it does something, for as long as it has not done that."""

    def __init__(
        self, before_each: Callable[[Callable[[], None]], None], seconds: tuple[float, float] = DELAY_RANGE_SECONDS
    ) -> None:
        self._delay_range = seconds
        self._since = time.monotonic()
        """When it has done that last, or this began."""
        undo_callbacks.append(self._undo)
        before_each(self._sleep)

    def _undo(self) -> None:
        self._delay_range = 0.0, 0.0

    def _sleep(self) -> None:
        least, most = self._delay_range
        time.sleep(min(max(least, time.monotonic() - self._since), most))
        self._since = time.monotonic()


class CpuContention:
    """Has other processes use the processor of a rank."""

    def __init__(self) -> None:
        self._original_affinity = os.sched_getaffinity(0)
        set_cpu_affinity({max(self._original_affinity)})
        work = f"import os\nwhile os.getppid() == {os.getpid()}: pass"
        self._hogs = [subprocess.Popen([sys.executable, "-ISc", work]) for _ in range(NUM_CPU_HOGS)]
        undo_callbacks.append(self._undo)

    def _undo(self) -> None:
        for other in self._hogs:
            other.kill()
            other.wait()
        set_cpu_affinity(self._original_affinity)


def set_cpu_affinity(numbers: Collection[int]) -> None:
    """Have all threads of this process, and what it starts, use only these."""
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError):  # it has ended
            os.sched_setaffinity(int(thread), numbers)


def before_each_micro_batch(do: Callable[[], None]) -> None:
    """Do something whenever the rank begins to compute. Of a script, nobody knows that: there, when it reads data."""
    if trainer := sys.modules.get("launcher.train.loop"):
        add_pre_hook(trainer.titan.TitanModel, "forward_backward", do)
    else:
        before_each_sample(do)


def before_each_save(do: Callable[[], None]) -> None:
    """Do something whenever the trainer copies its state for a checkpoint."""
    if checkpoint := sys.modules.get("launcher.train.checkpoint"):
        add_pre_hook(checkpoint.AsyncCheckpointer, "save", do)


def before_each_sample(do: Callable[[], None]) -> None:
    """Do something whenever the rank reads data: by the trainer's samples, or by a data loader of torch."""
    from torch.utils.data.dataloader import _BaseDataLoaderIter

    add_pre_hook(_BaseDataLoaderIter, "__next__", do)
    if trainer := sys.modules.get("launcher.train.micro_batches"):
        add_pre_hook(trainer.MicroBatchLoader, "take", do)


def add_pre_hook(kind: Any, name: str, do: Callable[[], None]) -> None:
    """Have a method do something first."""
    usual = getattr(kind, name)

    def method(*args: Any, **kwargs: Any) -> Any:
        do()
        return usual(*args, **kwargs)

    setattr(kind, name, method)


def skip_next_all_reduce(*_: object) -> None:
    """Let the next all-reduce of this rank do nothing."""
    import torch.distributed as dist

    usual = dist.all_reduce

    def nothing(*args: Any, **kwargs: Any) -> None:
        dist.all_reduce = usual

    dist.all_reduce = nothing
