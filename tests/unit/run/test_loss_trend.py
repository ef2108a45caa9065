"""The rule for a rising loss, on seeded curves with the 8B config's intervals for logging and checkpoints."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator

import pytest

from launcher.run.loss_trend import LossSpike, LossTrend

SEEDS = range(20)
LOG_INTERVAL = 10
#: A checkpoint is saved every 500 steps and three are kept, so the latest one before a step outlives it by this much.
RETAINED_STEPS = 1000
ONSET = 2000


def spikes(trend: LossTrend, curve: Callable[[int], float], first: int, end: int) -> Iterator[tuple[int, LossSpike]]:
    """Add the losses of a range of steps, and yield each step at which there is a spike."""
    for step in range(first, end, LOG_INTERVAL):
        trend.add(step, curve(step))
        if trend.spike is not None:
            yield step, trend.spike


def rising_curve(seed: int, top: float, steps: int) -> Callable[[int], float]:
    rng = random.Random(seed)
    return lambda step: 3 + (top - 3) * min(1, max(0, step - ONSET) / steps) + rng.gauss(0, 0.02)


@pytest.mark.parametrize(("top", "steps"), [(9, 1), (7, 100), (4.5, 1000), (4.5, 1500), (4.5, 2000), (9, 8000)])
@pytest.mark.parametrize("resumed_at", [0, ONSET - 250, ONSET - 200, ONSET - 100, ONSET])
def test_rise_is_detected_while_a_good_checkpoint_exists(top: float, steps: int, resumed_at: int) -> None:
    for seed in SEEDS:
        curve = rising_curve(seed, top, steps)
        earlier = LossTrend()
        assert not list(spikes(earlier, curve, 0, resumed_at))

        trend = LossTrend.from_reference(earlier.to_reference())
        step, spike = next(spikes(trend, curve, resumed_at, ONSET + RETAINED_STEPS))
        assert ONSET < step < spike.last_normal_step + RETAINED_STEPS
        rise_at_checkpoint = (top - 3) * (spike.last_normal_step - ONSET) / steps
        assert rise_at_checkpoint < 0.06 * 3


HEALTHY_NOISE: dict[str, Callable[[random.Random, int], float]] = {
    "low": lambda rng, step: rng.gauss(0, 0.02),
    "high": lambda rng, step: rng.gauss(0, 0.3),
    "unusual documents": lambda rng, step: rng.gauss(0, 0.02) + 2 * (rng.random() < 0.01),
    "half the batch": lambda rng, step: rng.gauss(0.05, 0.1 * math.sqrt(2)) if step > 6000 else rng.gauss(0, 0.1),
    "drifting data": lambda rng, step: rng.gauss(0, 0.02) + 0.08 * math.sin(step / 300),
}


@pytest.mark.parametrize("noise", HEALTHY_NOISE)
def test_healthy_curve_raises_no_alarm(noise: str) -> None:
    for seed in SEEDS:
        rng = random.Random(seed)
        trend = LossTrend()
        for step in range(0, 10_000, LOG_INTERVAL):
            trend.add(step, 2.5 + 9 * math.exp(-step / 500) + HEALTHY_NOISE[noise](rng, step))
            assert trend.spike is None, (seed, step)


def test_spike_on_a_plateau_above_the_best_level_names_a_recent_step() -> None:
    trend = LossTrend()
    for step, loss in enumerate([3.0] * 100 + [3.2] * 300 + [9.0] * 3):
        trend.add(step, loss)
    assert trend.spike is not None
    assert trend.spike.last_normal_step == 399


@pytest.mark.parametrize("steps", [1600, 5000, 20_000])
@pytest.mark.parametrize("resumed_after", [0.0, 0.7])
def test_slow_rise_is_dated_to_its_first_half(steps: int, resumed_after: float) -> None:
    for seed in range(5):
        curve = rising_curve(seed, 3.6, 2 * steps)  # It rises by 10% in ``steps``.
        resumed_at = ONSET + int(resumed_after * steps)
        earlier = LossTrend()
        assert not list(spikes(earlier, curve, 0, resumed_at))
        _, spike = next(spikes(LossTrend.from_reference(earlier.to_reference()), curve, resumed_at, 10 * steps))
        assert ONSET <= spike.last_normal_step < ONSET + steps / 2
