"""Tests of `launcher/node/gpus.py`."""

from __future__ import annotations

import threading
import types
from typing import Any

from launcher.common.event_types import Event
from launcher.node import gpus
from tests.support.nvml import Nvml, nvml

__all__ = ["nvml"]


def test_what_the_gpus_do_reaches_the_one_who_watches(nvml: Nvml) -> None:
    told: dict[tuple[str, int], object] = {}
    done = threading.Event()

    def note(event: Event) -> None:
        told[event.kind, event.fields["gpu"]] = event.fields
        if event.fields["gpu"] == 5:
            done.set()

    with gpus.sample_in_background("cuda", note):
        assert done.wait(5)
    assert told["gpu", 2] == {"gpu": 2, "slowed": ["hardware thermal slowdown"]}
    assert told["xid", 2] == {"gpu": 2, "xid": 79}


def test_an_error_of_a_gpu_is_told_though_it_ends_the_ranks_at_once(nvml: Nvml) -> None:
    told: list[int] = []
    errors: list[int] = []
    all_were_asked = threading.Event()  # the next time is in 15 s

    def wait(events: list[int], milliseconds: int) -> Any:
        if not errors:
            raise RuntimeError("timeout")
        return types.SimpleNamespace(eventData=errors.pop())

    def note(event: Event) -> None:
        if event.kind == "xid":
            told.append(event.fields["xid"])
        elif event.fields["gpu"] == 5:
            all_were_asked.set()

    nvml.nvmlEventSetWait_v2 = wait  # type: ignore[method-assign]
    with gpus.sample_in_background("cuda", note):
        assert all_were_asked.wait(5)
        errors += [45, 94]  # 45: then the driver has cleared away what the rank was doing
    assert told == [94]
