"""Check the health of this node's GPUs through NVML, and sample them while the ranks run."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from launcher.common.events.event_types import GpuEvent, RecordEvent, XidEvent
from launcher.common.hardware.xids import CLEANUP_XID
from launcher.common.logs import ignore_errors
from launcher.common.system import background_thread, wait_until

#: Interval between GPU samples.
SAMPLE_INTERVAL_SECONDS = 15.0
#: A GPU's samples are recorded until this long after it was last throttled, so that the monitor sees it recover.
RECOVERY_SECONDS = 900.0
#: How long to wait, per GPU, for killed ranks to release their memory.
MEMORY_RELEASE_TIMEOUT_SECONDS = 5.0
#: Timeout for the final sample. A failed driver may never respond.
FINAL_SAMPLE_TIMEOUT_SECONDS = 2.0
#: NVML clock throttling reasons, by bit mask.
THROTTLE_REASONS = {
    0x08: "hardware slowdown",
    0x20: "software thermal slowdown",
    0x40: "hardware thermal slowdown",
    0x80: "power brake",
}
#: NVML field ID of the recovery action that a GPU needs before it can be used again, and the field's values. They are
#: numeric because an image may have an older pynvml without these constants.
RECOVERY_ACTION_FIELD = 230
RECOVERY_ACTIONS = {1: "a reset", 2: "a node reboot", 6: "a bus reset", 7: "a node reboot"}


def visible_gpus(nvml: Any) -> list[int]:
    """Return the GPU indices that CUDA_VISIBLE_DEVICES selects, without MIG slices.

    An empty variable selects all GPUs. The indices may not exist.
    """
    names = _cuda_visible_devices()
    if names and all(name.isdecimal() for name in names):
        return [int(name) for name in names]
    indices = range(nvml.nvmlDeviceGetCount())
    uuids = [nvml.nvmlDeviceGetUUID(nvml.nvmlDeviceGetHandleByIndex(index)) for index in indices] if names else []
    return [index for index in indices if not names or uuids[index].startswith(tuple(names))]


def _cuda_visible_devices() -> list[str]:
    return [name for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if name]


def count_mig_slices() -> int:
    """Count the MIG slices listed in CUDA_VISIBLE_DEVICES.

    NVML reports few details about them to unprivileged users.
    """
    return sum(name.startswith("MIG-") for name in _cuda_visible_devices())


# -- Health check before the ranks start ---------------------------------------------------------


def health_problem(nvml: Any, ranks: int) -> str | None:
    """Return why this node's GPUs cannot run ``ranks`` ranks, or None if they are healthy.

    With 0 ranks, it checks only for faulty hardware.
    """
    try:
        nvml.nvmlInit()
    except nvml.NVMLError as error:
        if ranks or not isinstance(error, nvml.NVMLError_LibraryNotFound):
            raise
        return None
    indices = visible_gpus(nvml)
    problems = [_gpu_problem(nvml, index, needs_memory=ranks > 0) for index in indices]
    count = len(indices) + count_mig_slices()
    if count < ranks:
        problems.append(f"found {count} GPUs but need {ranks}")

    links = {index: sum(_nvlink_states(nvml, index)) for index in indices}
    max_links = max(links.values(), default=0)
    problems += [
        f"GPU {index} has {count} of {max_links} NVLinks" for index, count in links.items() if 0 < count < max_links
    ]
    return "; ".join(filter(None, problems)) or None


def _gpu_problem(nvml: Any, index: int, *, needs_memory: bool) -> str | None:
    """Return the GPU's first problem. This may wait for its memory to be freed."""
    with ignore_errors(nvml.NVMLError):  # older GPUs do not support MIG
        is_sliced, _ = nvml.nvmlDeviceGetMigMode(nvml.nvmlDeviceGetHandleByIndex(index))
        if is_sliced:  # further queries require administrator rights
            return None

    try:
        device = nvml.nvmlDeviceGetHandleByIndex(index)
        memory = nvml.nvmlDeviceGetMemoryInfo(device)
    except nvml.NVMLError as error:
        return f"GPU {index} is not responding ({error})"
    if needs_memory and not wait_until(
        lambda: nvml.nvmlDeviceGetMemoryInfo(device).free >= memory.total / 2,
        MEMORY_RELEASE_TIMEOUT_SECONDS,
        interval=0.5,
    ):
        free = memory.free / 2**30
        total = memory.total / 2**30
        return f"GPU {index} has {free:.0f} of {total:.0f} GiB free: another process is using it"

    with ignore_errors(nvml.NVMLError):  # older drivers lack this field
        (action,) = nvml.nvmlDeviceGetFieldValues(device, [RECOVERY_ACTION_FIELD])
        if not action.nvmlReturn and action.value.uiVal in RECOVERY_ACTIONS:
            return f"GPU {index} needs {RECOVERY_ACTIONS[action.value.uiVal]}, according to its driver"

    with ignore_errors(nvml.NVMLError):  # older GPUs do not remap rows
        # Rows with a pending remap are harmless, because the driver no longer uses them.
        _, _, _, failed = nvml.nvmlDeviceGetRemappedRows(device)
        if failed:
            return f"GPU {index} has faulty memory (row remapping failed) and needs repair"
    return None


def _nvlink_states(nvml: Any, index: int) -> Iterator[int]:
    """Yield the state of each NVLink of a GPU: 1 for up, and 0 for down."""
    with ignore_errors(nvml.NVMLError):  # raised after the GPU's last link
        for link in range(nvml.NVML_NVLINK_MAX_LINKS):
            yield nvml.nvmlDeviceGetNvLinkState(nvml.nvmlDeviceGetHandleByIndex(index), link)


# -- Sampling while the ranks run ----------------------------------------------------------------


def sample_in_background(device: str, record: RecordEvent) -> contextlib.AbstractContextManager[None]:
    """Return a context that samples the GPUs in a thread."""
    return (
        background_thread(partial(_sample_loop, record), FINAL_SAMPLE_TIMEOUT_SECONDS)
        if device == "cuda"
        else contextlib.nullcontext()
    )


def _sample_loop(record: RecordEvent, stop: threading.Event) -> None:
    """Record Xid errors and throttling periodically.

    A last sample follows ``stop``, to catch a GPU error that killed a rank.
    """
    import pynvml as nvml

    with ignore_errors(nvml.NVMLError):  # the health check reports NVML failures
        nvml.nvmlInit()
        devices = {index: nvml.nvmlDeviceGetHandleByIndex(index) for index in visible_gpus(nvml)}
        errors = {index: _register_xid_events(nvml, device) for index, device in devices.items()}
        throttled_at = dict.fromkeys(devices, -math.inf)
        while True:
            is_last = stop.is_set()
            for index in devices:  # Xid errors first, because a faulty GPU may not respond to other queries
                _emit_xid_errors(nvml, index, errors[index], record)
            for index, device in devices.items():
                with ignore_errors(nvml.NVMLError):  # not supported by every GPU and driver
                    reasons = _throttle_reasons(nvml, device)
                    if reasons:
                        throttled_at[index] = time.monotonic()
                    if time.monotonic() - throttled_at[index] < RECOVERY_SECONDS:
                        record(GpuEvent(gpu=index, slowed=reasons))
            if is_last:
                return
            stop.wait(SAMPLE_INTERVAL_SECONDS)


def _register_xid_events(nvml: Any, device: Any) -> Any:
    """Return an NVML event set that collects the GPU's Xid errors."""
    errors = nvml.nvmlEventSetCreate()
    nvml.nvmlDeviceRegisterEvents(device, nvml.nvmlEventTypeXidCriticalError, errors)
    return errors


def _throttle_reasons(nvml: Any, device: Any) -> list[str]:
    reasons = nvml.nvmlDeviceGetCurrentClocksEventReasons(device)
    return [name for bit, name in THROTTLE_REASONS.items() if reasons & bit]


def _emit_xid_errors(nvml: Any, index: int, errors: Any, record: RecordEvent) -> None:
    with ignore_errors(nvml.NVMLError):  # raised when no events are left
        while True:
            error = int(nvml.nvmlEventSetWait_v2(errors, 0).eventData)
            if error != CLEANUP_XID:
                record(XidEvent(gpu=index, xid=error))
