"""A stub of NVIDIA's management library."""

from __future__ import annotations

import types
from typing import Any


class Nvml(types.ModuleType):
    """A node with six GPUs of 18 NVLinks each.

    GPU 2 is throttled and reports an Xid, GPU 5 is lost, and a test can break a link.
    """

    nvmlEventTypeXidCriticalError = 8
    NVML_NVLINK_MAX_LINKS = 36
    NVMLError = RuntimeError

    def __init__(self) -> None:
        super().__init__("pynvml")
        self.free = {1: 12}
        self.rows = {4: (0, 1, 0, 1)}
        self.needs = {0: 4}  # GPU 0 keeps working with less memory until it is reset.
        self.broken_link: tuple[int, int] | None = None
        self.sliced = set[int]()

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("nvml"):
            raise AttributeError(name)
        return lambda *arguments: arguments[0] if arguments else None

    def nvmlDeviceGetCount(self) -> int:
        return 6

    def nvmlDeviceGetMemoryInfo(self, gpu: int) -> Any:
        if gpu == 5:
            raise RuntimeError("GPU is lost")
        return types.SimpleNamespace(free=self.free.get(gpu, 79) << 30, total=80 << 30)

    def nvmlDeviceGetUUID(self, gpu: int) -> str:
        return f"GPU-{gpu}abcdef0-1111"

    def nvmlDeviceGetMigMode(self, gpu: int) -> tuple[int, int]:
        return int(gpu in self.sliced), 0

    def nvmlDeviceGetRemappedRows(self, gpu: int) -> tuple[int, ...]:
        return self.rows.get(gpu, (2, 0, 0, 0))

    def nvmlDeviceGetFieldValues(self, gpu: int, fields: list[int]) -> list[Any]:
        assert fields == [230]  # NVML_FI_DEV_GET_GPU_RECOVERY_ACTION
        return [types.SimpleNamespace(nvmlReturn=0, value=types.SimpleNamespace(uiVal=self.needs.get(gpu, 0)))]

    def nvmlDeviceGetNvLinkState(self, gpu: int, link: int) -> int:
        if gpu == 5 or link >= 18:
            raise RuntimeError("Invalid Argument")
        return int((gpu, link) != self.broken_link)

    def nvmlDeviceGetCurrentClocksEventReasons(self, gpu: int) -> int:
        return 0x40 | 0x1 if gpu == 2 else 0x1

    def nvmlEventSetCreate(self) -> list[int]:
        return []

    def nvmlDeviceRegisterEvents(self, gpu: int, kind: int, events: list[int]) -> None:
        if gpu == 2:
            events.append(79)

    def nvmlEventSetWait_v2(self, events: list[int], milliseconds: int) -> Any:
        if not events:
            raise RuntimeError("timeout")
        return types.SimpleNamespace(eventData=events.pop())
