"""A fake pynvml with the functions that the launcher and torch call. It reports healthy GPUs without NVLink."""

# ruff: noqa: N802, N816 (its own names)

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

MODEL, MEMORY = "NVIDIA H100 (simulated)", 80 << 30
NVML_NVLINK_MAX_LINKS = 18
NVML_COMPUTEMODE_DEFAULT = 0
nvmlEventTypeXidCriticalError = 8


class NVMLError(Exception):
    pass


def nvmlInit() -> None: ...


def nvmlDeviceGetCount() -> int:
    """Count all GPUs of the machine, whereas the simulated device counts only the visible ones."""
    return max(4, 1 + os.environ.get("CUDA_VISIBLE_DEVICES", "").count(","))


def nvmlDeviceGetHandleByIndex(index: int) -> int:
    return index


def nvmlDeviceGetHandleByUUID(name: str) -> int:
    return int(name.removeprefix("GPU-"))


def nvmlDeviceGetUUID(device: int) -> str:
    return f"GPU-{device}"


def nvmlDeviceGetMigMode(device: int) -> tuple[int, int]:
    return 0, 0


def nvmlDeviceGetName(device: int) -> str:
    return MODEL


def nvmlDeviceGetComputeMode(device: int) -> int:
    return NVML_COMPUTEMODE_DEFAULT


def nvmlSystemGetDriverVersion() -> str:
    return "580.00 (simulated)"


def nvmlSystemGetCudaDriverVersion_v2() -> int:
    return 13000


def nvmlDeviceGetMemoryInfo(device: int) -> Any:
    return SimpleNamespace(total=MEMORY, free=MEMORY - (1 << 30), used=1 << 30)


def nvmlDeviceGetFieldValues(device: int, fields: Any) -> list[Any]:
    return [SimpleNamespace(nvmlReturn=0, value=SimpleNamespace(uiVal=0)) for _ in fields]


def nvmlDeviceGetRemappedRows(device: int) -> tuple[int, int, int, int]:
    return 0, 0, 0, 0


def nvmlDeviceGetNvLinkState(device: int, link: int) -> int:
    raise NVMLError("there are no links")


def nvmlEventSetCreate() -> object:
    return object()


def nvmlDeviceRegisterEvents(device: int, kinds: int, events: object) -> None: ...


def nvmlEventSetWait_v2(events: object, milliseconds: int) -> None:
    raise NVMLError("timeout")


def nvmlDeviceGetCurrentClocksEventReasons(device: int) -> int:
    return 0


def nvmlDeviceGetComputeRunningProcesses(device: int) -> list[Any]:
    raise NVMLError("the simulator does not track processes")
