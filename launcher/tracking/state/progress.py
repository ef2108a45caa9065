"""Track the speed and loss of a training run, and detect loss spikes."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from launcher.run.loss_trend import LossSpike, LossTrend
from launcher.tracking.state.logged_steps import LoggedSteps

#: The time window for measuring speed, and the minimum number of samples to keep even if they are older.
SPEED_WINDOW_SECONDS = 600.0
MIN_SPEED_SAMPLES = 20


@dataclass(slots=True)
class TrainingProgress:
    """Tracks recent step times and losses to measure the training speed and detect loss spikes."""

    loss: tuple[int, float] | None = None
    """The latest step with a reported loss, and that loss."""
    highest_loss_step: int = 0
    logged_steps: LoggedSteps = field(default_factory=LoggedSteps)
    awaiting_callbacks: set[int] = field(default_factory=set)
    """The replica groups that have logged the last step, but not yet the result of its callbacks."""
    loss_trend: LossTrend = field(default_factory=LossTrend)
    validation: dict[str, tuple[int, float]] = field(default_factory=dict)
    """The latest step and loss of each validation set."""
    step_times: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=10 * MIN_SPEED_SAMPLES))
    """Completion time and number of each recent step."""
    local_steps: dict[int, int] = field(default_factory=dict)
    """The latest local step of each group whose standalone log shows LocalSGD or DiLoCo."""
    local_step_at: float = 0.0
    """When a standalone log last showed a step without a commit."""

    def record_step(self, t: float, step: int) -> None:
        if self.step_times:
            latest_t, latest_step = self.step_times[-1]
            if step <= latest_step or t <= latest_t:
                return
        self.step_times.append((t, step))

        while len(self.step_times) > MIN_SPEED_SAMPLES and self.step_times[1][0] < t - SPEED_WINDOW_SECONDS:
            self.step_times.popleft()

    def record_loss(self, step: int, loss: float) -> None:
        """Record the latest loss. Step 0 means that the step is unknown."""
        self.loss = step, loss
        # The trend would mistake the higher losses after a rollback for a rise.
        if step > self.highest_loss_step or step == 0:
            self.highest_loss_step = step
            self.loss_trend.add(step, loss)

    @property
    def loss_spike(self) -> LossSpike | None:
        return self.loss_trend.spike

    @property
    def steps_per_second(self) -> float | None:
        """The recent average speed including all delays, or None if unknown."""
        if len(self.step_times) < 2:
            return None
        first_time, first_step = self.step_times[0]
        last_time, last_step = self.step_times[-1]
        return (last_step - first_step) / (last_time - first_time)
