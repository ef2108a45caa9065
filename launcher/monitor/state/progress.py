"""How far a training is, how fast it goes on, and how well the model learns. Pure data."""

from __future__ import annotations

import itertools
import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

#: Seconds, and changes of the step, from which the speed follows.
SPEED_WINDOW_SECONDS = 600.0
MIN_SPEED_SAMPLES = 20
#: Losses before a jump that tell what is usual.
BASELINE_LOSSES = 50
#: Losses that must be high in a row.
SPIKE_LOSSES = 3
#: How much higher they must be: in standard deviations, and as a part of the loss.
SPIKE_DEVIATIONS = 8.0
SPIKE_FRACTION = 0.1


@dataclass(slots=True)
class TrainingProgress:
    """Step, speed and loss of the training."""

    loss: tuple[int, float] | None = None
    """Newest step with a known loss, and that loss."""
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=BASELINE_LOSSES + SPIKE_LOSSES))
    loss_spike: tuple[int, float, float] | None = None
    """Step at which the loss has jumped, the usual loss before, and the first one after."""
    validation: dict[str, tuple[int, float]] = field(default_factory=dict)
    """Newest step and loss of each validation set."""
    step_times: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=10 * MIN_SPEED_SAMPLES))
    """When the newest steps were done."""

    def record_step(self, t: float, step: int) -> None:
        if self.step_times:
            newest_t, newest_step = self.step_times[-1]
            if step <= newest_step or t <= newest_t:
                return
        self.step_times.append((t, step))

        while len(self.step_times) > MIN_SPEED_SAMPLES and self.step_times[1][0] < t - SPEED_WINDOW_SECONDS:
            self.step_times.popleft()

    def record_loss(self, step: int, loss: float) -> None:
        if self.loss is not None and step <= self.loss[0] and step:  # 0: nobody knows the step
            return
        self.loss = step, loss
        if not math.isfinite(loss):
            return

        self.losses.append(loss)
        if self.loss_spike is not None:
            _, before, _ = self.loss_spike
            if loss < before * (1 + SPIKE_FRACTION / 2):
                self.loss_spike = None  # it has come down again
        elif before_and_after := detect_loss_spike(list(self.losses)):
            self.loss_spike = step, *before_and_after

    @property
    def steps_per_second(self) -> float | None:
        """Over the newest minutes, with everything that has delayed them."""
        if len(self.step_times) < 2:
            return None
        began, first_step = self.step_times[0]
        ended, last_step = self.step_times[-1]
        return (last_step - first_step) / (ended - began)

    def is_stalled(self, now: float) -> bool:
        """Whether the next step should have been done long ago."""
        if len(self.step_times) < 2:
            return False
        usual = (self.step_times[-1][0] - self.step_times[0][0]) / (len(self.step_times) - 1)
        return now - self.step_times[-1][0] > max(SPEED_WINDOW_SECONDS, 3 * usual)


def detect_loss_spike(losses: Sequence[float]) -> tuple[float, float] | None:
    """Whether the newest losses are far above those before: the usual loss, and the first high one.

    One high loss alone may be a strange text.
    """
    before = losses[:-SPIKE_LOSSES]
    newest = losses[-SPIKE_LOSSES:]
    if len(before) < BASELINE_LOSSES // 2:
        return None

    usual = statistics.median(before)
    # From one loss to the next, because the loss also falls with time.
    noise = statistics.median(abs(one - other) for one, other in itertools.pairwise(before))
    limit = usual + max(SPIKE_DEVIATIONS * noise, SPIKE_FRACTION * abs(usual))

    is_far_above = min(newest) > limit and min(newest) > max(before[-SPIKE_LOSSES:])
    return (usual, newest[0]) if is_far_above else None
