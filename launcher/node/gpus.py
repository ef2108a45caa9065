"""The GPUs of this node, asked through NVIDIA's library NVML: which are broken, and what they do while the ranks
run."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from launcher.common.system import background_thread, wait_until
from launcher.common.xids import CLEANUP_XID

#: Seconds between two samples.
SAMPLE_INTERVAL_SECONDS = 15.0
#: Seconds for ranks that were killed to give back the memory of each GPU.
MEMORY_RELEASE_TIMEOUT_SECONDS = 5.0
#: Seconds for the last look at them. A driver that has failed may not answer.
FINAL_SAMPLE_TIMEOUT_SECONDS = 2.0
#: Reasons of NVML for which a GPU is slower than it could be, by their bits.
THROTTLE_REASONS = {
    0x08: "hardware slowdown",
    0x20: "software thermal slowdown",
    0x40: "hardware thermal slowdown",
    0x80: "power brake",
}
#: NVML's number for the question what a GPU needs before programs can use it again, and for the answers. (Images may
#: have an older pynvml, without names for them.)
RECOVERY_ACTION_FIELD = 230
RECOVERY_ACTIONS = {1: "a reset", 2: "a reboot of the node", 6: "a reset of its bus", 7: "a reboot of the node"}


def visible_gpus(nvml: Any) -> list[int]:
    """Numbers of the whole GPUs that this task may use. They may be named by a number, or by the begin of their
    UUID."""
    named = _cuda_visible_devices()
    if named and all(name.isdecimal() for name in named):
        return [int(name) for name in named]
    numbers = range(nvml.nvmlDeviceGetCount())
    uuids = [nvml.nvmlDeviceGetUUID(nvml.nvmlDeviceGetHandleByIndex(number)) for number in numbers] if named else []
    return [number for number in numbers if not named or uuids[number].startswith(tuple(named))]


def _cuda_visible_devices() -> list[str]:
    return [name for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if name]


def count_mig_slices() -> int:
    """How many slices of GPUs (MIG) this task may use. NVML tells their users little."""
    return sum(name.startswith("MIG-") for name in _cuda_visible_devices())


# -- before the ranks start ----------------------------------------------------------------------


def health_problem(nvml: Any, ranks: int) -> str:
    """Why the GPUs cannot run so many ranks; empty if they can. With 0 ranks, check only for faulty hardware."""
    try:
        nvml.nvmlInit()
    except nvml.NVMLError as error:
        if ranks or not isinstance(error, nvml.NVMLError_LibraryNotFound):
            raise
        return ""
    numbers = visible_gpus(nvml)
    problems = [_gpu_problem(nvml, number, needs_memory=ranks > 0) for number in numbers]
    count = len(numbers) + count_mig_slices()
    if count < ranks:
        problems.append(f"{count} GPUs are seen, and {ranks} are needed")

    links = {number: sum(_nvlink_states(nvml, number)) for number in numbers}
    most = max(links.values(), default=0)
    problems += [f"GPU {number} has {count} of {most} NVLinks" for number, count in links.items() if 0 < count < most]
    return "; ".join(filter(None, problems))


def _gpu_problem(nvml: Any, number: int, *, needs_memory: bool) -> str:
    """What is wrong with one GPU."""
    with contextlib.suppress(nvml.NVMLError):  # older GPUs cannot be sliced
        is_sliced, _ = nvml.nvmlDeviceGetMigMode(nvml.nvmlDeviceGetHandleByIndex(number))
        if is_sliced:  # only administrators may ask for more
            return ""

    try:
        device = nvml.nvmlDeviceGetHandleByIndex(number)
        memory = nvml.nvmlDeviceGetMemoryInfo(device)
    except nvml.NVMLError as error:
        return f"GPU {number} does not answer ({error})"
    if needs_memory and not wait_until(
        lambda: nvml.nvmlDeviceGetMemoryInfo(device).free >= memory.total / 2,
        MEMORY_RELEASE_TIMEOUT_SECONDS,
        interval=0.5,
    ):
        free = memory.free / 2**30
        total = memory.total / 2**30
        return f"GPU {number} has {free:.0f} of {total:.0f} GiB free: another process uses it"

    with contextlib.suppress(nvml.NVMLError):  # older drivers do not say it
        (needed,) = nvml.nvmlDeviceGetFieldValues(device, [RECOVERY_ACTION_FIELD])
        if not needed.nvmlReturn and needed.value.uiVal in RECOVERY_ACTIONS:
            return f"GPU {number} needs {RECOVERY_ACTIONS[needed.value.uiVal]}, says its driver"

    with contextlib.suppress(nvml.NVMLError):  # older GPUs do not remap rows
        # Rows that wait for a reset to be remapped do no harm: the driver uses them no more.
        _, _, _, failed = nvml.nvmlDeviceGetRemappedRows(device)
        if failed:
            return f"GPU {number} has broken memory (rows could not be remapped): it needs a repair"
    return ""


def _nvlink_states(nvml: Any, number: int) -> Iterator[int]:
    """For each NVLink of a GPU whether it is up: 1 or 0."""
    with contextlib.suppress(nvml.NVMLError):  # it has no more
        for link in range(nvml.NVML_NVLINK_MAX_LINKS):
            yield nvml.nvmlDeviceGetNvLinkState(nvml.nvmlDeviceGetHandleByIndex(number), link)


# -- while they run ------------------------------------------------------------------------------


def sample_in_background(device: str, note: Callable[..., None]) -> contextlib.AbstractContextManager[None]:
    """Record what the GPUs of this node do: events ``gpu`` and ``xid``."""
    return (
        background_thread(partial(_sample_loop, note), FINAL_SAMPLE_TIMEOUT_SECONDS)
        if device == "cuda"
        else contextlib.nullcontext()
    )


def _sample_loop(note: Callable[..., None], over: threading.Event) -> None:
    """Ask all GPUs again and again, and once more at the end: an error of a GPU soon ends its rank."""
    import pynvml as nvml

    with contextlib.suppress(nvml.NVMLError):  # the health check says what is wrong
        nvml.nvmlInit()
        devices = {number: nvml.nvmlDeviceGetHandleByIndex(number) for number in visible_gpus(nvml)}
        errors = {number: _register_xid_events(nvml, device) for number, device in devices.items()}
        while True:
            is_last = over.is_set()
            for number in devices:  # first of all, because a broken GPU may not answer other questions
                _emit_xid_errors(nvml, number, errors[number], note)
            for number, device in devices.items():
                _emit_throttle_reasons(nvml, number, device, note)
            if is_last:
                return
            over.wait(SAMPLE_INTERVAL_SECONDS)


def _register_xid_events(nvml: Any, device: Any) -> Any:
    """Where NVML puts the critical errors (Xid) of a GPU from now on."""
    errors = nvml.nvmlEventSetCreate()
    nvml.nvmlDeviceRegisterEvents(device, nvml.nvmlEventTypeXidCriticalError, errors)
    return errors


def _emit_throttle_reasons(nvml: Any, number: int, device: Any, note: Callable[..., None]) -> None:
    with contextlib.suppress(nvml.NVMLError):  # not every GPU and driver says it
        reasons = nvml.nvmlDeviceGetCurrentClocksEventReasons(device)
        note("gpu", gpu=number, slowed=[name for bit, name in THROTTLE_REASONS.items() if reasons & bit])


def _emit_xid_errors(nvml: Any, number: int, errors: Any, note: Callable[..., None]) -> None:
    with contextlib.suppress(nvml.NVMLError):  # there is no other one
        while True:
            error = int(nvml.nvmlEventSetWait_v2(errors, 0).eventData)
            if error != CLEANUP_XID:
                note("xid", gpu=number, xid=error)
