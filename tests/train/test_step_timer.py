"""Each part of a step is told under its own name."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from launcher.train import step_timer
from launcher.train.step_timer import StepTimer

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def test_the_time_of_a_step_is_divided(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0

    def read_the_time() -> float:
        return now

    def passes(seconds: float) -> None:
        nonlocal now
        now += seconds

    def from_disk() -> Iterator[int]:
        for number in range(2):
            passes(1.0)
            yield number

    monkeypatch.setattr(step_timer, "time", SimpleNamespace(perf_counter=read_the_time, monotonic=read_the_time))
    measured = StepTimer()
    for step in range(3):
        began = now
        passes(4.0)  # a checkpoint
        measured.add_elapsed("save", began)
        passes(0.5)  # the optimizer

        measured.start_compute()
        for _ in measured.time_reads(from_disk()):
            passes(10.0)
        measured.end_compute(2)
        passes(5.0)  # the slowest group comes 3 s later, and then all exchange their gradients
        measured.end_reduce()
        ready = measured.measure_ready_us()
        passes(0.25)
        measured.end_step([ready - 7_000_000, ready, ready + 3_000_000])

        expected = {"read": 2.0, "compute": 20.0, "exchange": 2.25, "wait": 3.0, "save": 4.0, "other": 0.5}
        assert measured.latest.seconds == pytest.approx(expected)
        if step != 1:
            assert measured.take_report()["seconds"] == pytest.approx(expected), (
                "the mean of the steps since the last time"
            )
            assert measured.take_report() == {}, "a moment later"
