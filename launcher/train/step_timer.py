"""Where the time of a step goes.

The replica groups meet once in each step, when they tell each other that they have the gradients. The time from one
meeting to the next one is the same for all of them. Each rank divides its own::

    they meet ─► save ─► read and compute ─► wait for others ─► exchange ─► they meet

A GPU runs behind its process. So events in its queue tell what it does, and they are read when the process has waited
for the GPU anyway.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch

from launcher.train.node_load import NodeLoad

T = TypeVar("T")

#: What a step consists of. ``read``: the GPU waits for data; ``wait``: for groups that compute for longer.
STEP_PHASES = ("read", "compute", "exchange", "wait", "save", "other")
#: Seconds between two events that say it.
REPORT_INTERVAL_SECONDS = 10.0


class StepTiming(NamedTuple):
    """One step, as this rank has measured it."""

    micro_batches: int
    """Number of micro-batches that it has computed."""
    seconds: Mapping[str, float]
    """By part."""

    @property
    def seconds_per_micro_batch(self) -> float:
        """Seconds that each has taken; 0 if there was none."""
        return self.seconds["compute"] / self.micro_batches if self.micro_batches else 0.0


class StepTimer:
    """Measures the steps of one rank."""

    def __init__(self) -> None:
        self._read_intervals: list[tuple[Any, Any]] = []
        """Between which moments the GPU had to wait for data."""
        self._compute_start = self._compute_end = self._reduce_end = device_timestamp()
        self._phase_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        """Seconds of this step, by part."""
        self._step_start = time.perf_counter()
        """When the groups met last."""
        self._ready_seconds = 0.0
        """Seconds from then until this rank had computed its share."""
        self._micro_batches = 0
        self.latest = StepTiming(0, dict.fromkeys(STEP_PHASES, 0.0))

        self._unreported_steps = 0
        self._unreported_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        """Seconds of so many steps."""
        self._reported_at = -math.inf
        self._node_load = NodeLoad()

    # -- a step, in the order of its calls ----------------------------------------------------

    def reset(self) -> None:
        """The groups have met in a new quorum. What came before is no part of a step."""
        self._phase_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        self._step_start = time.perf_counter()

    def add_elapsed(self, part: str, began: float) -> None:
        """Count the time since ``began`` (`time.perf_counter`) as one part of the step."""
        self._phase_seconds[part] += time.perf_counter() - began

    def start_compute(self) -> None:
        """This rank begins to compute its share."""
        self._compute_start = device_timestamp()
        self._read_intervals.clear()

    def time_reads(self, micro_batches: Iterable[T]) -> Iterator[T]:
        """Pass on micro-batches, and note how long the GPU has nothing to do before it gets each."""
        coming = iter(micro_batches)
        while True:
            before = device_timestamp()
            try:
                samples = next(coming)
            except StopIteration:
                return
            self._read_intervals.append((before, device_timestamp()))
            yield samples

    def end_compute(self, micro_batches: int) -> None:
        """This rank has computed its share."""
        self._compute_end = device_timestamp()
        self._micro_batches = micro_batches

    def end_reduce(self) -> None:
        """It has the gradients of all groups. From here on, its process waits for the GPU."""
        self._reduce_end = device_timestamp()

    def measure_ready_us(self) -> int:
        """Microseconds from the last meeting until this rank had computed its share. The others want to know that."""
        self._ready_seconds = (
            time.perf_counter() - self._step_start - elapsed_seconds(self._compute_end, self._reduce_end)
        )
        return round(1e6 * self._ready_seconds)

    def end_step(self, ready_after: Sequence[int]) -> None:
        """The groups have met: they have told each other that all have the gradients. ``ready_after`` is what the
        method of this name has said in each of them."""
        now = time.perf_counter()
        slowest = max(ready_after) / 1e6
        spent = self._phase_seconds
        spent["read"] = sum(elapsed_seconds(*read) for read in self._read_intervals)
        spent["compute"] = elapsed_seconds(self._compute_start, self._compute_end) - spent["read"]
        spent["wait"] += slowest - self._ready_seconds
        spent["exchange"] += now - self._step_start - slowest
        spent["other"] = now - self._step_start - sum(spent.values())

        self._unreported_seconds = {part: total + spent[part] for part, total in self._unreported_seconds.items()}
        self._unreported_steps += 1
        self.latest = StepTiming(self._micro_batches, spent)
        self.reset()

    # -- what the monitor gets --------------------------------------------------------------

    def take_report(self) -> dict[str, Any]:
        """For an event: the mean seconds of the steps since the last time, by part, and what the node has to do with
        that. Nothing if that was a moment ago."""
        now = time.monotonic()
        if not self._unreported_steps or now - self._reported_at < REPORT_INTERVAL_SECONDS:
            return {}
        means = {
            part: round(max(0.0, total / self._unreported_steps), 4) for part, total in self._unreported_seconds.items()
        }
        around = self._node_load.take_report(self._unreported_steps)
        self._reported_at = now
        self._unreported_steps = 0
        self._unreported_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        return {"seconds": means, **around}


class StepThrottle:
    """Lets a small model take as long for a step as a larger one would, for tests. A group that computes more than its
    share, because another one is lost, takes longer."""

    def __init__(self, share: float) -> None:
        """``share``: micro-batches of each step that one group computes if none is lost."""
        self._seconds_per_micro_batch = float(os.environ.get("TFT_MIN_STEP_SECONDS") or "0") / share
        """For each of them."""
        self._previous_end = -math.inf

    def sleep(self, computed: int) -> None:
        """Sleep until so many micro-batches may be done, if ``TFT_MIN_STEP_SECONDS`` asks for that."""
        time.sleep(max(0.0, self._previous_end + self._seconds_per_micro_batch * computed - time.monotonic()))
        self._previous_end = time.monotonic()


def device_timestamp() -> Any:
    """Now, in the work of the device."""
    if not torch.accelerator.is_available():
        return time.perf_counter()
    event = torch.Event(enable_timing=True)
    event.record()
    return event


def elapsed_seconds(one: Any, other: Any) -> float:
    """Seconds from one moment to another. The device must have come to both."""
    seconds: float = other - one if isinstance(one, float) else one.elapsed_time(other) / 1000
    return seconds
