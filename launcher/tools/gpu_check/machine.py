"""Detect this machine's GPUs, and divide them between two replica groups.

NVML and torch can block on a faulty driver, so `detect_machine` runs this module as a subprocess with a timeout.
"""

from __future__ import annotations

import contextlib
import math
import os
import resource
import subprocess
import sys
from dataclasses import dataclass

import psutil
from pydantic import TypeAdapter

from launcher.common.errors import KitError, UsageError
from launcher.common.import_paths import module_argv

#: Marks the subprocess's result among the lines that libraries print.
RESULT_PREFIX = "machine: "
DRIVER_ADVICE = (
    "a driver older than 580 requires torch for CUDA 12.6 (`make setup TORCH_CUDA=cu126`); "
    "see docs/getting-started/installation.md, GPUs"
)


@dataclass(frozen=True, slots=True)
class Machine:
    """The hardware and libraries on which the checks run."""

    gpus: tuple[str, ...] = ()
    """The visible GPUs, named as in ``CUDA_VISIBLE_DEVICES``. A check on CPUs has none."""
    gpu_bytes: int = 0
    """Memory of each GPU."""
    is_exclusive: bool = False
    """Whether a GPU accepts only one process."""
    description: str = ""

    @property
    def ranks(self) -> int:
        """Number of ranks in each of the two replica groups."""
        return max(1, len(self.gpus) // 2)

    @property
    def is_shared(self) -> bool:
        """Whether both groups use the same GPU."""
        return len(self.gpus) == 1

    def group_gpus(self, group: int, *, is_shuffled: bool = False) -> str:
        """Return ``CUDA_VISIBLE_DEVICES`` for a group. ``is_shuffled`` swaps its second and third GPU."""
        gpus = list(self.gpus if self.is_shared else self.gpus[group * self.ranks : (group + 1) * self.ranks])
        if is_shuffled:
            gpus[1:3] = reversed(gpus[1:3])
        return ",".join(gpus)


def detect_machine(device: str, timeout: float) -> Machine:
    """Inspect the machine in a subprocess, or raise KitError if ``device`` is unusable."""
    try:
        result = subprocess.run(
            [*module_argv(__name__), device], capture_output=True, text=True, timeout=timeout, check=False
        )
    except subprocess.TimeoutExpired:
        raise KitError(
            f"torch did not start within {timeout:.0f} s: check that `nvidia-smi` responds, or add --patience 3 if the "
            "file system is slow"
        ) from None
    for line in result.stdout.splitlines():
        if line.startswith(RESULT_PREFIX):
            return TypeAdapter(Machine).validate_json(line.removeprefix(RESULT_PREFIX))
    reason = result.stderr.strip().rpartition("\n")[2] or f"torch exited with code {result.returncode}"
    raise UsageError(reason)


def host_memory_bytes() -> float:
    """Return the available host memory, within the Slurm job's limit. ``--mem-per-cpu`` sets only the RSS limit."""
    _, rss_limit = resource.getrlimit(resource.RLIMIT_RSS)
    job_bytes = int(os.environ.get("SLURM_MEM_PER_NODE") or "0") << 20
    limits = job_bytes or math.inf, math.inf if rss_limit == resource.RLIM_INFINITY else rss_limit
    return min(psutil.virtual_memory().available, *limits)


def nvml_handle(gpu: str) -> object:
    import pynvml

    pynvml.nvmlInit()
    return pynvml.nvmlDeviceGetHandleByIndex(int(gpu)) if gpu.isdigit() else pynvml.nvmlDeviceGetHandleByUUID(gpu)


def query_gpus() -> Machine:
    """Query NVML for the visible GPUs, or raise UsageError if the checks cannot use them."""
    import pynvml

    advice = "run the check on a GPU node, or add --device cpu to test without a GPU"
    try:
        pynvml.nvmlInit()
        all_gpus = ",".join(map(str, range(pynvml.nvmlDeviceGetCount())))
        gpus = tuple(filter(None, os.environ.get("CUDA_VISIBLE_DEVICES", all_gpus).split(",")))
        if not gpus:
            raise UsageError(f"this machine has no GPU, or CUDA_VISIBLE_DEVICES hides it: {advice}")
        first = nvml_handle(gpus[0])
        name, memory = pynvml.nvmlDeviceGetName(first), pynvml.nvmlDeviceGetMemoryInfo(first).total
        driver = pynvml.nvmlSystemGetDriverVersion()
    except pynvml.NVMLError as error:
        raise UsageError(f"cannot query the NVIDIA driver ({error}): {advice}") from None

    is_exclusive = False
    with contextlib.suppress(pynvml.NVMLError):  # A MIG instance has no compute mode.
        is_exclusive = pynvml.nvmlDeviceGetComputeMode(first) != pynvml.NVML_COMPUTEMODE_DEFAULT
    if is_exclusive and len(gpus) == 1:
        raise UsageError("two replica groups cannot share a GPU in exclusive mode: run the check with two GPUs or more")
    return Machine(gpus, memory, is_exclusive, f"{len(gpus)} {name} with {memory / 2**30:.0f} GiB, driver {driver}")


def _inspect_machine(device: str) -> Machine:
    """Describe the machine after checking that torch can use ``device``."""
    machine = query_gpus() if device == "cuda" else Machine(description="No GPU")
    try:
        import torch
    except ModuleNotFoundError:
        raise UsageError("the GPU check requires torch: see docs/getting-started/installation.md") from None

    libraries = f"torch {torch.__version__}"
    if device == "cuda":
        try:
            torch.ones(1, device="cuda").sum().item()
        except (RuntimeError, AssertionError) as error:
            reason = str(error).strip().partition("\n")[0]
            raise UsageError(f"torch cannot use the GPU ({reason}): {DRIVER_ADVICE}") from None
        libraries += f", NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}"
    host = f"{psutil.cpu_count()} CPUs with {psutil.virtual_memory().total / 2**30:.0f} GiB"
    return Machine(machine.gpus, machine.gpu_bytes, machine.is_exclusive, f"{machine.description}, {host}, {libraries}")


if __name__ == "__main__":
    try:
        print(RESULT_PREFIX + TypeAdapter(Machine).dump_json(_inspect_machine(sys.argv[1])).decode(), flush=True)
    except UsageError as problem:
        sys.exit(str(problem))
