"""Add simulated GPUs to the CPU build of torch. See README.md.

`device/` replaces the C++ part of a CUDA build. The Python code of ``torch.cuda`` is torch's own.
"""

from __future__ import annotations

import fcntl
import functools
import hashlib
import importlib
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
import types
from datetime import timedelta
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path
from typing import Any

from tests.gpu import nvml

DEVICE = Path(__file__).parent / "device"
#: The cache is inside the environment, because the extension is compiled for one torch version.
CACHE = Path(sys.prefix) / "simulated-gpu"
NAME = "_simulated_gpu"
FLAGS = ("-std=c++20", "-O1", "-shared", "-fPIC", "-w", f"-DTORCH_EXTENSION_NAME={NAME}")
MAX_DEVICES = 8


def missing_prerequisite() -> str:
    """Return the prerequisite for compiling the device that this host lacks, or "" if there is none."""
    import torch

    if torch.version.cuda:
        return "the CPU build of torch; use the environment .env-cpu, which `make test-gpu` creates"
    headers = Path(sysconfig.get_paths()["include"], "Python.h")
    if not shutil.which("g++"):
        return "g++"
    compiler_version = subprocess.run(["g++", "-dumpversion"], capture_output=True, text=True, check=True).stdout
    if int(compiler_version.partition(".")[0]) < 11:
        return "g++ 11 or newer"
    return "" if headers.exists() else f"the headers of Python ({headers})"


def build() -> Path:
    """Compile the device unless it is cached, and return the path of the extension.

    Raises:
        subprocess.CalledProcessError: The compilation failed, perhaps because this torch is too new.
    """
    torch = Path(str(importlib.util.find_spec("torch").origin)).parent  # type: ignore[union-attr]
    build_settings = [(torch / "version.py").read_bytes(), f"{FLAGS} {sys.implementation.cache_tag}".encode()]
    sources = [path.read_bytes() for path in sorted(DEVICE.iterdir())]
    extension = CACHE / f"{hashlib.sha256(b''.join(build_settings + sources)).hexdigest()[:16]}.so"

    includes = [torch / "include", torch / "include/torch/csrc/api/include", sysconfig.get_paths()["include"]]
    libraries = [f"-L{torch / 'lib'}", "-lc10", "-ltorch_cpu", "-ltorch_python"]  # torch has already loaded these.
    command = ["g++", *FLAGS, *(f"-isystem{each}" for each in includes), str(DEVICE / "module.cpp"), *libraries]
    CACHE.mkdir(exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Two tests may build at the same time.
        if not extension.exists():
            partial_file = extension.with_suffix(".part")
            subprocess.run([*command, "-o", str(partial_file)], check=True, capture_output=True, text=True)
            partial_file.rename(extension)
    return extension


def environment(gpu: str = "late") -> dict[str, str]:
    """Return the environment of a process that uses simulated GPUs.

    Args:
        gpu: ``late`` to defer work until it is awaited, or ``eager`` to execute it immediately.
    """
    site_dir = str(Path(__file__).parent / "site")
    path = os.pathsep.join(filter(None, (site_dir, os.environ.get("PYTHONPATH"))))
    env = {**os.environ, "PYTHONPATH": path, "SIMULATED_GPU": gpu}
    env.pop("CUDA_VISIBLE_DEVICES", None)  # CPU tests hide all GPUs from their process.
    return env


def install_with_torch() -> None:
    """Install the device when torch is first imported, so that unmodified programs use it."""

    class Finder:
        def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
            if name != "torch":
                return None
            sys.meta_path.remove(self)
            spec = importlib.util.find_spec(name)
            assert spec
            assert spec.loader
            original_exec_module = spec.loader.exec_module

            def exec_module(module: types.ModuleType) -> None:
                original_exec_module(module)
                install()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
            return spec

    sys.modules["pynvml"] = nvml
    sys.meta_path.insert(0, Finder())


def install() -> None:
    """Add the simulated GPUs to torch. Call this before importing torchtitan, which queries the devices."""
    import torch

    loader = ExtensionFileLoader(NAME, str(build()))
    device = importlib.util.module_from_spec(ModuleSpec(NAME, loader, origin=loader.path))
    loader.exec_module(device)
    for name, value in cuda_bindings(device).items():
        setattr(torch._C, name, value)

    cuda = torch.cuda
    cuda._cudart = types.SimpleNamespace(
        cudaGetErrorString=str,
        cudaHostRegister=lambda address, size, flags: device.pin(address, size) or 0,
        cudaHostUnregister=lambda address: device.unpin(address) or 0,
    )
    cuda.default_generators = tuple(map(device.default_generator, range(MAX_DEVICES)))
    cuda._exchange_device = torch._C._cuda_exchangeDevice
    cuda._maybe_exchange_device = torch._C._cuda_maybeExchangeDevice
    cuda._get_device_properties = lambda index: types.SimpleNamespace(
        name=nvml.MODEL,
        major=9,
        minor=0,
        total_memory=nvml.MEMORY,
        multi_processor_count=132,
        gcnArchName="",
        is_integrated=False,
    )
    cuda.nccl.version = lambda: (2, 27, 3)
    cuda.mem_get_info = lambda: (nvml.MEMORY - cuda.memory_reserved(), nvml.MEMORY)
    streams = importlib.reload(cuda.streams)  # Its classes derive from those in torch._C.
    cuda.Stream, cuda.Event, cuda.ExternalStream = streams.Stream, streams.Event, streams.ExternalStream

    add_nccl(device)
    allow_storage_resize(device)
    if importlib.util.find_spec("triton") is None:
        replace_kernels()


def cuda_bindings(device: Any) -> dict[str, Any]:
    """Return the members that ``torch._C`` has in a CUDA build."""
    import torch

    class Stream(torch.Stream):  # type: ignore[misc]
        def __new__(
            cls,
            *,
            priority: int = 0,
            stream_id: int = 0,
            device_index: int = 0,
            device_type: int = 0,
            stream_ptr: int = 0,
        ) -> Any:
            if device_type:
                return torch.Stream.__new__(
                    cls, stream_id=stream_id, device_index=device_index, device_type=device_type
                )
            return torch.Stream.__new__(cls, torch.device("cuda", device.get_device()), priority=priority)

        cuda_stream = property(lambda stream: stream.stream_id)

    class Event(torch.Event):  # type: ignore[misc]
        def __new__(
            cls, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False, external: bool = False
        ) -> Any:
            return torch.Event.__new__(cls, torch.device("cuda"), enable_timing=enable_timing)

        cuda_event = property(id)

    def set_device(index: int) -> None:
        torch.cuda.init()  # As in a CUDA build, "cuda" now refers to this GPU.
        device.set_device(index)

    def exchange(index: int) -> int:
        previous: int = device.get_device()
        if index >= 0:
            device.set_device(index)
        return previous

    def stream(index: int) -> tuple[int, int, int]:
        return device.current_stream(index), index if index >= 0 else device.get_device(), cuda

    def memory(index: int) -> dict[str, Any]:
        current, peak = device.memory(index)
        counters = {"current": current, "peak": peak, "allocated": 0, "freed": 0}
        kinds = ("active_bytes", "allocated_bytes", "reserved_bytes", "active", "allocation")
        stats = {kind: dict.fromkeys(("all", "small_pool", "large_pool"), counters) for kind in kinds}
        return {**stats, "num_alloc_retries": 0, "num_ooms": 0}

    cuda = 1  # c10::DeviceType::CUDA
    return {
        "_has_cuda": True,
        "_CudaStreamBase": Stream,
        "_CudaEventBase": Event,
        "_cuda_init": lambda: None,
        "_cuda_getDeviceCount": device.device_count,
        "_cuda_getDevice": device.get_device,
        "_cuda_setDevice": set_device,
        "_cuda_exchangeDevice": exchange,
        "_cuda_maybeExchangeDevice": lambda index: exchange(index),  # Dynamo requires two different functions.
        "_cuda_getCurrentStream": stream,
        "_cuda_getCurrentRawStream": device.current_stream,
        "_cuda_getDefaultStream": lambda index: (0, index, cuda),
        "_cuda_setStream": lambda stream_id, device_index, device_type: device.set_stream(stream_id, device_index),
        "_cuda_synchronize": device.synchronize,
        "_cuda_getArchFlags": lambda: "sm_90",
        "_cuda_isCurrentStreamCapturing": lambda: False,
        "_cuda_emptyCache": torch.accelerator.empty_cache,
        "_cuda_memoryStats": memory,
        "_cuda_resetPeakMemoryStats": lambda index: None,
        "_cuda_resetAccumulatedMemoryStats": lambda index: None,
        "_cuda_canDeviceAccessPeer": lambda first, second: True,
        "_cuda_cudaCachingAllocator_is_enabled": lambda: True,
        "_cuda_getAllocatorBackend": lambda: "native",
    }


def add_nccl(device: Any) -> None:
    """Register a fake NCCL that accepts only GPU tensors, works on a separate stream, and transfers data with gloo."""
    import torch
    from torch.distributed import distributed_c10d

    class Options:
        def __init__(self, **options: Any) -> None:
            self.config = types.SimpleNamespace(blocking=True)
            self._timeout = timedelta(seconds=60)
            self.is_high_priority_stream = False
            self.global_ranks_in_group: list[int] = []
            self.group_name = ""

    # A failed connection shuts down the sockets that it has opened. Unlike NCCL, gloo would abort if its listener were
    # among them, so all groups share the listener of the first one.
    shared_device = functools.cache(lambda: distributed_c10d.ProcessGroupGloo.create_device(hostname="127.0.0.1"))

    class BackendType(type):
        def __instancecheck__(cls, instance: Any) -> bool:
            return isinstance(instance, torch._C._distributed_c10d.Backend) and instance.name() == "nccl"

        def __call__(cls, store: Any, rank: int, size: int, options: Any = None, **_: Any) -> Any:
            gloo_options = distributed_c10d.ProcessGroupGloo._Options()
            gloo_options._timeout = getattr(options, "_timeout", None) or timedelta(seconds=60)
            gloo_options._devices = [shared_device()]
            gloo = distributed_c10d.ProcessGroupGloo(store, rank, size, gloo_options)
            return device.collectives(rank, size, gloo)

    backend: Any = BackendType("ProcessGroupNCCL", (), {"Options": Options})
    distributed_c10d.ProcessGroupNCCL = torch.distributed.ProcessGroupNCCL = backend
    distributed_c10d._NCCL_AVAILABLE = True


def allow_storage_resize(device: Any) -> None:
    """Allow resizing GPU storage, which the CPU build rejects. FSDP frees memory that way."""
    import torch

    original_resize = torch.UntypedStorage.resize_

    def resize(storage: Any, size: int) -> Any:
        if storage.device.type != "cuda":
            return original_resize(storage, size)
        device.resize_storage(torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage), size)
        return storage

    torch.UntypedStorage.resize_ = resize


def replace_kernels() -> None:
    """Replace torchtitan's MoE kernels, which require triton and are imported with every model."""

    def generate_permute_indices(*arguments: Any, **options: Any) -> Any:
        from launcher.train.runtime.import_patches import load_cpu_moe_kernels

        return load_cpu_moe_kernels().generate_permute_indices(*arguments, **options)

    kernels = types.ModuleType("torchtitan.models.moe.kernels")
    vars(kernels)["generate_permute_indices"] = generate_permute_indices
    sys.modules[kernels.__name__] = kernels
