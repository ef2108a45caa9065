"""Tests of `launcher/node/gpus.py`."""

from __future__ import annotations

import threading
import types
from typing import Any

import pytest

from launcher.common.events.event_types import Event
from launcher.node import gpus
from launcher.tracking.state.event_handlers.training import THROTTLE_EXPIRY_SECONDS
from tests.support.nvml import Nvml


def test_gpu_sampler_reports_throttling_and_xid_errors(nvml: Nvml) -> None:
    recorded: dict[tuple[str, int], object] = {}
    done = threading.Event()

    def record(event: Event) -> None:
        recorded[event.kind, event.fields["gpu"]] = event.fields
        if event.kind == "gpu":
            done.set()

    with gpus.sample_in_background("cuda", record):
        assert done.wait(5)
    assert recorded["gpu", 2] == {"gpu": 2, "slowed": ["hardware thermal slowdown"]}
    assert recorded["xid", 2] == {"gpu": 2, "xid": 79}
    assert [gpu for kind, gpu in recorded if kind == "gpu"] == [2]


@pytest.mark.parametrize(("recovery_seconds", "clean_samples"), [(gpus.RECOVERY_SECONDS, 2), (0.05, 0)])
def test_gpu_is_recorded_only_until_it_has_recovered(nvml, monkeypatch, recovery_seconds, clean_samples):
    assert gpus.RECOVERY_SECONDS > THROTTLE_EXPIRY_SECONDS + gpus.SAMPLE_INTERVAL_SECONDS
    monkeypatch.setattr(gpus, "RECOVERY_SECONDS", recovery_seconds)
    monkeypatch.setattr(gpus, "SAMPLE_INTERVAL_SECONDS", 0.1)
    stop = threading.Event()
    samples = [0x40, 0, 0]

    def reasons(gpu):
        if gpu != 2:
            return 0
        if len(samples) == 2:
            stop.set()
        return samples.pop(0)

    nvml.nvmlDeviceGetCurrentClocksEventReasons = reasons
    events = []
    gpus._sample_loop(events.append, stop)
    recorded = [event.slowed for event in events if event.kind == "gpu"]
    assert recorded == [["hardware thermal slowdown"], *[[]] * clean_samples]


def test_gpu_sampler_reports_pending_xid_errors_when_it_stops(nvml: Nvml) -> None:
    recorded: list[int] = []
    pending_xids: list[int] = []
    all_sampled = threading.Event()  # The next sample is due in 15 s.

    def wait(events: list[int], milliseconds: int) -> Any:
        if not pending_xids:
            raise RuntimeError("timeout")
        return types.SimpleNamespace(eventData=pending_xids.pop())

    def record(event: Event) -> None:
        if event.kind == "xid":
            recorded.append(event.fields["xid"])
        else:
            all_sampled.set()

    nvml.nvmlEventSetWait_v2 = wait  # type: ignore[method-assign]
    with gpus.sample_in_background("cuda", record):
        assert all_sampled.wait(5)
        pending_xids += [45, 94]  # Xid 45 only reports the driver's cleanup after the rank.
    assert recorded == [94]
