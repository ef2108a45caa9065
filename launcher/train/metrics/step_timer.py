"""Split the time of each step into phases.

The replica groups synchronize once per step, when they confirm that they have the summed gradients. The time between
two of these barriers is the same for all groups, and each rank measures its own breakdown::

    barrier ─► save ─► read and compute ─► wait for others ─► exchange ─► barrier

A GPU runs asynchronously, so its work is timed with events in its stream. The events are read only after the process
has synchronized with the GPU anyway.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch

from launcher.common.protocol.rank_settings import RankSettings
from launcher.train.metrics.node_load import LoadReport, NodeLoad

T = TypeVar("T")

#: The phases of a step. In ``read``, the GPU waits for data. In ``wait``, the rank waits for slower groups.
STEP_PHASES = ("read", "compute", "exchange", "wait", "save", "other")
#: Minimum interval between timing reports.
REPORT_INTERVAL_SECONDS = 10.0


class StepTiming(NamedTuple):
    """The timing of one step on this rank."""

    micro_batches: int
    """Number of micro-batches that this rank computed."""
    seconds: Mapping[str, float]
    """Duration of each phase."""

    @property
    def seconds_per_micro_batch(self) -> float:
        return self.seconds["compute"] / self.micro_batches if self.micro_batches else 0.0


class StepReport(LoadReport, total=False):
    """The timing fields of a ``weights`` event."""

    seconds: dict[str, float]


class StepTimer:
    """Splits one rank's step time into reading, computing, exchanging, waiting and saving, and reports the means."""

    def __init__(self) -> None:
        self._read_intervals: list[tuple[Any, Any]] = []
        """Start and end timestamps of the periods in which the GPU waited for data."""
        self._compute_start = self._compute_end = self._reduce_end = device_timestamp()
        self._phase_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        """Duration of each phase in the current step."""
        self._step_start = time.perf_counter()
        """Time of the latest barrier."""
        self._ready_seconds = 0.0
        """Time from that barrier until this rank finished computing its share."""
        self._micro_batches = 0
        self.latest = StepTiming(0, dict.fromkeys(STEP_PHASES, 0.0))

        self._unreported_steps = 0
        self._unreported_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        """Total duration of each phase over the unreported steps."""
        self._reported_at = -math.inf
        self._node_load = NodeLoad()

    # -- Step methods, in call order -------------------------------------------------------------

    def reset(self) -> None:
        """Start timing a new step, discarding the time so far, such as the wait for a quorum."""
        self._phase_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        self._step_start = time.perf_counter()

    def add_elapsed(self, phase: str, started: float) -> None:
        """Add the time since ``started``, a `time.perf_counter` value, to ``phase``."""
        self._phase_seconds[phase] += time.perf_counter() - started

    def start_compute(self) -> None:
        self._compute_start = device_timestamp()
        self._read_intervals.clear()

    def time_reads(self, micro_batches: Iterable[T]) -> Iterator[T]:
        """Yield the micro-batches, timing how long the GPU is idle while each one is fetched."""
        iterator = iter(micro_batches)
        while True:
            before = device_timestamp()
            try:
                samples = next(iterator)
            except StopIteration:
                return
            self._read_intervals.append((before, device_timestamp()))
            yield samples

    def end_compute(self, micro_batches: int) -> None:
        self._compute_end = device_timestamp()
        self._micro_batches = micro_batches

    def end_reduce(self) -> None:
        """Mark the arrival of the summed gradients. The process synchronizes with the GPU right after this."""
        self._reduce_end = device_timestamp()

    def measure_ready_us(self) -> int:
        """Return the microseconds from the start of the step until this rank finished computing.

        Call this after `end_reduce` and after synchronizing with the GPU. The time is also stored for `end_step`.
        """
        self._ready_seconds = (
            time.perf_counter() - self._step_start - elapsed_seconds(self._compute_end, self._reduce_end)
        )
        return round(1e6 * self._ready_seconds)

    def end_step(self, ready_after: Sequence[int]) -> None:
        """Store the step's phase durations, and restart the timer.

        ``ready_after`` contains every group's result of `measure_ready_us`.
        """
        now = time.perf_counter()
        slowest = max(ready_after) / 1e6
        spent = self._phase_seconds
        spent["read"] = sum(elapsed_seconds(*read) for read in self._read_intervals)
        spent["compute"] = elapsed_seconds(self._compute_start, self._compute_end) - spent["read"]
        spent["wait"] += slowest - self._ready_seconds
        spent["exchange"] += now - self._step_start - slowest
        spent["other"] = now - self._step_start - sum(spent.values())

        self._unreported_seconds = {phase: total + spent[phase] for phase, total in self._unreported_seconds.items()}
        self._unreported_steps += 1
        self.latest = StepTiming(self._micro_batches, spent)
        self.reset()

    # -- Reports for the monitor -----------------------------------------------------------------

    def take_report(self) -> StepReport:
        """Return and reset the mean timings, or return {} if no report is due."""
        now = time.monotonic()
        if not self._unreported_steps or now - self._reported_at < REPORT_INTERVAL_SECONDS:
            return {}
        means = {
            phase: round(max(0.0, total / self._unreported_steps), 4)
            for phase, total in self._unreported_seconds.items()
        }
        load = self._node_load.take_report(self._unreported_steps)
        self._reported_at = now
        self._unreported_steps = 0
        self._unreported_seconds = dict.fromkeys(STEP_PHASES, 0.0)
        return {"seconds": means, **load}


class StepThrottle:
    """Enforces the minimum step time TFT_MIN_STEP_SECONDS, so that a small test model behaves like a larger one.

    The delay is per micro-batch, so a group that takes over the work of a lost group takes longer.
    """

    def __init__(self, share: float, settings: RankSettings) -> None:
        """``share`` is a group's number of micro-batches per step when no group is lost."""
        self._seconds_per_micro_batch = settings.min_step_seconds / share
        self._previous_end = -math.inf

    def reset(self) -> None:
        """Start the step's time now, so that a wait for a quorum does not shorten it."""
        self._previous_end = time.monotonic()

    def sleep(self, computed: int) -> None:
        """Sleep for the rest of the minimum time of ``computed`` micro-batches."""
        time.sleep(max(0.0, self._previous_end + self._seconds_per_micro_batch * computed - time.monotonic()))
        self._previous_end = time.monotonic()


def device_timestamp() -> Any:
    """Return a timing event recorded on the current GPU stream, or the current time on CPU."""
    if not torch.accelerator.is_available():
        return time.perf_counter()
    event = torch.Event(enable_timing=True)
    event.record()
    return event


def elapsed_seconds(start: Any, end: Any) -> float:
    """Return the seconds between two `device_timestamp` values. The device must have reached both."""
    seconds: float = end - start if isinstance(start, float) else start.elapsed_time(end) / 1000
    return seconds
