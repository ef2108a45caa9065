"""Tests of attributing a step's time to its phases."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from launcher.train.metrics import step_timer
from launcher.train.metrics.step_timer import StepTimer

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def test_step_timer_attributes_time_to_each_phase(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0

    def clock() -> float:
        return now

    def advance(seconds: float) -> None:
        nonlocal now
        now += seconds

    def read_batches() -> Iterator[int]:
        for number in range(2):
            advance(1.0)
            yield number

    monkeypatch.setattr(step_timer, "time", SimpleNamespace(perf_counter=clock, monotonic=clock))
    timer = StepTimer()
    for step in range(3):
        started = now
        advance(4.0)  # a checkpoint
        timer.add_elapsed("save", started)
        advance(0.5)  # the optimizer

        timer.start_compute()
        for _ in timer.time_reads(read_batches()):
            advance(10.0)
        timer.end_compute(2)
        advance(5.0)  # The slowest group arrives 3 s later, and then all exchange their gradients.
        timer.end_reduce()
        ready = timer.measure_ready_us()
        advance(0.25)
        timer.end_step([ready - 7_000_000, ready, ready + 3_000_000])

        expected = {"read": 2.0, "compute": 20.0, "exchange": 2.25, "wait": 3.0, "save": 4.0, "other": 0.5}
        assert timer.latest.seconds == pytest.approx(expected)
        if step != 1:
            assert timer.take_report()["seconds"] == pytest.approx(expected), (
                "expected the mean of the steps since the previous report"
            )
            assert timer.take_report() == {}, "a report without new steps should be empty"
