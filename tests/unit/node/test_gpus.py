"""Tests of `launcher/node/gpus.py`."""

from __future__ import annotations

import threading
import types
from typing import Any

from launcher.common.events.event_types import Event
from launcher.node import gpus
from tests.support.nvml import Nvml


def test_gpu_sampler_reports_throttling_and_xid_errors(nvml: Nvml) -> None:
    recorded: dict[tuple[str, int], object] = {}
    done = threading.Event()

    def record(event: Event) -> None:
        recorded[event.kind, event.fields["gpu"]] = event.fields
        if event.fields["gpu"] == 5:
            done.set()

    with gpus.sample_in_background("cuda", record):
        assert done.wait(5)
    assert recorded["gpu", 2] == {"gpu": 2, "slowed": ["hardware thermal slowdown"]}
    assert recorded["xid", 2] == {"gpu": 2, "xid": 79}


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
        elif event.fields["gpu"] == 5:
            all_sampled.set()

    nvml.nvmlEventSetWait_v2 = wait  # type: ignore[method-assign]
    with gpus.sample_in_background("cuda", record):
        assert all_sampled.wait(5)
        pending_xids += [45, 94]  # Xid 45 only reports the driver's cleanup after the rank.
    assert recorded == [94]
