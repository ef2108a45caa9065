"""Track the speed and loss of a training run, and detect loss spikes."""

from __future__ import annotations

import itertools
import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

#: The time window for measuring speed, and the minimum number of samples to keep even if they are older.
SPEED_WINDOW_SECONDS = 600.0
MIN_SPEED_SAMPLES = 20
#: Number of losses before a spike that form its baseline.
BASELINE_LOSSES = 50
#: Number of consecutive high losses that make a spike.
SPIKE_LOSSES = 3
#: A spike must exceed the baseline by both margins: a multiple of the median change between consecutive losses, and a
#: fraction of the baseline.
SPIKE_DEVIATIONS = 8.0
SPIKE_FRACTION = 0.1


class LossSpike(NamedTuple):
    """A sudden and lasting increase of the training loss."""

    step: int
    """The first logged step with a high loss."""
    last_normal_step: int
    """The last logged step before it whose loss was close to the baseline."""
    baseline: float
    loss: float
    """The first high loss."""


@dataclass(slots=True)
class TrainingProgress:
    """Tracks recent step times and losses to measure the training speed and detect loss spikes."""

    loss: tuple[int, float] | None = None
    """The latest step with a reported loss, and that loss."""
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=BASELINE_LOSSES + SPIKE_LOSSES))
    loss_steps: deque[int] = field(default_factory=lambda: deque(maxlen=BASELINE_LOSSES + SPIKE_LOSSES))
    """The step of each of `losses`."""
    loss_spike: LossSpike | None = None
    """The ongoing spike, if any."""
    validation: dict[str, tuple[int, float]] = field(default_factory=dict)
    """The latest step and loss of each validation set."""
    step_times: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=10 * MIN_SPEED_SAMPLES))
    """Completion time and number of each recent step."""

    def record_step(self, t: float, step: int) -> None:
        """Add a speed sample and drop expired ones, ignoring a step or time that is not later than the previous one."""
        if self.step_times:
            latest_t, latest_step = self.step_times[-1]
            if step <= latest_step or t <= latest_t:
                return
        self.step_times.append((t, step))

        while len(self.step_times) > MIN_SPEED_SAMPLES and self.step_times[1][0] < t - SPEED_WINDOW_SECONDS:
            self.step_times.popleft()

    def record_loss(self, step: int, loss: float) -> None:
        """Record the loss of a new step, and update ``loss_spike`` if the loss is finite.

        A step that is not later than the previous one is ignored. The exception is step 0, which means that the step is
        unknown.
        """
        if self.loss is not None and step <= self.loss[0] and step:  # Step 0 means that the step is unknown.
            return
        self.loss = step, loss
        if not math.isfinite(loss):
            return

        self.losses.append(loss)
        self.loss_steps.append(step)
        if self.loss_spike is not None:
            if _is_near_baseline(loss, self.loss_spike.baseline):
                self.loss_spike = None  # The loss has recovered.
        elif spike := detect_loss_spike(list(self.losses)):
            baseline, first_high = spike
            earlier = list(zip(self.loss_steps, self.losses, strict=True))[:-SPIKE_LOSSES]
            normal_step = max((each for each, value in earlier if _is_near_baseline(value, baseline)), default=0)
            self.loss_spike = LossSpike(self.loss_steps[-SPIKE_LOSSES], normal_step, baseline, first_high)

    @property
    def steps_per_second(self) -> float | None:
        """The recent average speed including all delays, or None if there are fewer than two samples."""
        if len(self.step_times) < 2:
            return None
        first_time, first_step = self.step_times[0]
        last_time, last_step = self.step_times[-1]
        return (last_step - first_step) / (last_time - first_time)


def _is_near_baseline(loss: float, baseline: float) -> bool:
    return loss < baseline * (1 + SPIKE_FRACTION / 2)


def detect_loss_spike(losses: Sequence[float]) -> tuple[float, float] | None:
    """Return ``(baseline, first high loss)`` if the last three losses are far above the earlier ones, or else None.

    The baseline is the median of the earlier losses, of which there must be at least 25. A single high loss is not a
    spike, because one unusual document can cause it.
    """
    earlier = losses[:-SPIKE_LOSSES]
    latest = losses[-SPIKE_LOSSES:]
    if len(earlier) < BASELINE_LOSSES // 2:
        return None

    baseline = statistics.median(earlier)
    # Measure noise between consecutive losses, so that the downward trend does not inflate it.
    noise = statistics.median(abs(previous - current) for previous, current in itertools.pairwise(earlier))
    limit = baseline + max(SPIKE_DEVIATIONS * noise, SPIKE_FRACTION * abs(baseline))

    is_far_above = min(latest) > limit and min(latest) > max(earlier[-SPIKE_LOSSES:])
    return (baseline, latest[0]) if is_far_above else None
