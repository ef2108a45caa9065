"""Read a system's speed and memory from torchtitan's metrics lines, which all three systems print."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass
from statistics import fmean, harmonic_mean

METRICS_PATTERN = re.compile(r"step: +(\d+) +loss: .*?memory: +([\d.]+)GiB.*?tps: (\d[\d,]*) ")


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    speeds: list[float]
    """Tokens per second and GPU in each logged interval after the warm-up."""
    memory_gib: float

    @property
    def speed(self) -> float:
        """All tokens divided by all time, because the intervals have equally many tokens."""
        return harmonic_mean(self.speeds)


def has_step(log: str, step: int) -> bool:
    return any(int(logged) == step for logged, _, _ in METRICS_PATTERN.findall(log))


def measure(logs: list[str], warm_up_steps: int) -> Measurement:
    """Combine the lines of all ranks. The logs must contain a step after the warm-up."""
    speeds_by_step = defaultdict(list)
    memory = 0.0
    for step, gib, speed in METRICS_PATTERN.findall("\n".join(logs)):
        if int(step) > warm_up_steps:
            speeds_by_step[int(step)].append(int(speed.replace(",", "")))
            memory = max(memory, float(gib))
    return Measurement(speeds=[fmean(speeds) for speeds in speeds_by_step.values()], memory_gib=memory)
