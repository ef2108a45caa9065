"""The curves and group activities of a whole run, which its report draws.

They are part of the run's state, so that the replay cache spares the report from reading all logs again.
"""

from __future__ import annotations

from dataclasses import dataclass, field

#: A curve with more points than this is thinned out to at most half as many.
MAX_CURVE_POINTS = 20_000


@dataclass(slots=True)
class Curve:
    """Values by step. A long curve keeps only the highest value of each range of steps, so that spikes stay visible."""

    points: dict[int, float] = field(default_factory=dict)

    def add(self, step: int, value: float) -> None:
        self.points[step] = value
        if len(self.points) > MAX_CURVE_POINTS:
            self._thin_out()

    def _thin_out(self) -> None:
        span = max(self.points) - min(self.points)
        # With powers of two, the ranges of one pass never split those of an earlier pass.
        width = 2 ** (2 * span // MAX_CURVE_POINTS).bit_length()
        highest: dict[int, tuple[int, float]] = {}
        for step, value in self.points.items():
            kept = highest.get(step // width)
            if kept is None or value > kept[1]:
                highest[step // width] = (step, value)
        self.points = dict(highest.values())


@dataclass(slots=True)
class Timeline:
    """The history of a run. Only its curves are thinned out. Times are Unix seconds."""

    losses: Curve = field(default_factory=Curve)
    gradient_norms: Curve = field(default_factory=Curve)
    learning_rates: Curve = field(default_factory=Curve)
    validation: dict[str, Curve] = field(default_factory=dict)
    step_times: list[Curve] = field(default_factory=list)
    """When the run reached each step. Each rollback starts a new curve."""
    activities: dict[int, list[tuple[float, str]]] = field(default_factory=dict)
    """The time and the new activity of each change, by replica group."""
    stalls: list[tuple[float, float]] = field(default_factory=list)
    """The periods in which the run made no progress because of a failure that had not been detected yet."""

    # The values of the run's state after the previous event:
    step: int = 0
    last_commit: float = 0.0
    detection_seconds: float = 0.0
