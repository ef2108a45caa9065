"""Detect this machine's GPUs and divide them between two replica groups."""

from __future__ import annotations

import contextlib
import math
import os
import resource
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.arena import Training
from launcher import submit
from launcher.monitor.watcher import Watcher
from launcher.run import RunDir
from launcher.slurm import Slurm

CONFIG = "configs/debug-cpu.toml"
#: Flags of torchtitan for the models of benchmarks/llamas.py.
LARGE = (
    "--experimental.custom_import=benchmarks.llamas",
    # Up to 3,072 tokens, torch would add the gradients of embeddings in another way than in a real run.
    "--training.seq_len=4096",
    "--training.mixed_precision_param=bfloat16",
)
SMALL = ("--experimental.custom_import=benchmarks.llamas", "--model.flavor=tiny", "--training.seq_len=32")
#: Parameters of the models from which the largest one is taken that fits.
MODELS = {"8B": 8.0e9, "1B": 1.0e9, "500M": 0.5e9, "94M": 0.094e9}
#: Bytes of each parameter on the GPUs of a replica group, and of both groups in host memory. And what a rank needs on
#: its GPU for all else.
GPU_BYTES, HOST_BYTES, REST_BYTES = 24, 64, 8e9
#: Of a step. Each micro-batch has one sample for each rank.
MICRO_BATCHES = 8
#: The shortest program that needs all of torch, its driver and its kernels. From a network disk, torch may load for
#: minutes.
USES_GPU, LOAD_SECONDS = "import torch; torch.ones(1, device='cuda').sum().item()", 300.0
#: Characters of each log that the report gets if a part fails.
LAST_WORDS = 1000


class NoGpuError(Exception):
    """There is nothing to check."""


@dataclass(frozen=True, slots=True)
class Machine:
    """What there is."""

    device: str
    gpus: tuple[str, ...]
    """As ``CUDA_VISIBLE_DEVICES`` names them."""
    kind: str
    gpu_bytes: int
    """Memory of each GPU."""
    is_small: bool = False
    """Whether the check itself is tried: with small models, and few repetitions."""

    @classmethod
    def here(cls, device: str, *, is_small: bool = False) -> Machine:
        if device == "cpu":
            return cls(device, (), "", 0, is_small=True)
        import pynvml

        try:
            pynvml.nvmlInit()
        except pynvml.NVMLError as error:
            raise NoGpuError(
                f"the NVIDIA driver is not responding ({error}): use --device cpu to test without a GPU"
            ) from None

        every = map(str, range(pynvml.nvmlDeviceGetCount()))
        gpus = tuple(filter(None, os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(every)).split(",")))
        if not gpus:
            raise NoGpuError(
                "there is no GPU, or CUDA_VISIBLE_DEVICES hides it: use --device cpu to test without a GPU"
            )

        first = handle(gpus[0])
        with contextlib.suppress(pynvml.NVMLError):  # a part of a GPU has no mode
            if pynvml.nvmlDeviceGetComputeMode(first) != pynvml.NVML_COMPUTEMODE_DEFAULT:
                raise NoGpuError(
                    "the GPUs are in exclusive mode, but this check shares them: run `nvidia-smi -c DEFAULT`"
                )
        name, memory = pynvml.nvmlDeviceGetName(first), pynvml.nvmlDeviceGetMemoryInfo(first).total
        return cls(device, gpus, str(name), memory, is_small)

    @property
    def ranks(self) -> int:
        """Of each of the two replica groups."""
        return max(1, len(self.gpus) // 2)

    def visible(self, group: int, *, is_shuffled: bool = False) -> str:
        """GPUs of one of the two groups. They share a single one.

        Args:
            is_shuffled: exchange the second one and the third one.
        """
        if len(self.gpus) < 2:
            return ",".join(self.gpus)
        first, *others = self.gpus[group * self.ranks : (group + 1) * self.ranks]
        if is_shuffled:
            others[:2] = reversed(others[:2])
        return ",".join((first, *others))

    @property
    def is_shared(self) -> bool:
        """Whether both groups have the same GPU."""
        return len(self.gpus) == 1

    @property
    def largest_model(self) -> str:
        """The largest model that both groups can train."""
        sharing = 2 if self.is_shared else 1
        host = min(psutil.virtual_memory().available, memory_of_job())
        for name, parameters in MODELS.items():
            on_gpu = sharing * (GPU_BYTES * parameters / self.ranks + REST_BYTES)
            if on_gpu < self.gpu_bytes and HOST_BYTES * parameters < host:
                return name
        return "94M"

    def model_up_to(self, most: str) -> str:
        """This model, or the largest one if that is smaller."""
        return min(self.largest_model, most, key=MODELS.__getitem__)

    def flags(self, model: str, ranks: int = 0) -> list[str]:
        """torchtitan's flags for a model, or for a small one.

        Args:
            ranks: of each replica group; 0: as many as it has GPUs.
        """
        samples = f"--training.global_batch_size={MICRO_BATCHES * (ranks or self.ranks)}"
        return [*SMALL, samples] if self.is_small else [*LARGE, f"--model.flavor={model}", samples]

    def __str__(self) -> str:
        import torch

        memory = psutil.virtual_memory().total / 2**30
        host = f"{psutil.cpu_count()} CPUs with {memory:.0f} GiB, torch {torch.__version__}"
        if self.device == "cpu":
            return f"{host}, without a GPU"
        import pynvml

        nccl = ".".join(map(str, torch.cuda.nccl.version()))
        driver = pynvml.nvmlSystemGetDriverVersion()
        gpus = f"{len(self.gpus)} {self.kind} with {self.gpu_bytes / 2**30:.0f} GiB"
        return f"{gpus}, {host}, NCCL {nccl}, driver {driver}"


def require_torch() -> None:
    """Try torch on the first GPU, in a process that then gives its memory back.

    Raises:
        NoGpuError: it does not work. Each part would find that out for itself, after minutes.
    """
    advice = (
        "with an NVIDIA driver older than 580, run `make setup TORCH_CUDA=cu126`; "
        "otherwise see docs/getting-started/installation.md, GPUs"
    )
    try:
        tried = subprocess.run(
            [sys.executable, "-c", USES_GPU], capture_output=True, text=True, timeout=LOAD_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise NoGpuError(f"torch could not use the GPU within {LOAD_SECONDS:.0f} s: {advice}") from None
    if tried.returncode:
        errors = [line for line in tried.stderr.splitlines() if "Error: " in line] or [f"code {tried.returncode}"]
        raise NoGpuError(f"torch cannot use the GPU ({errors[-1]}): {advice}")


def memory_of_job() -> float:
    """Bytes that Slurm allows this job on this node. With ``--mem-per-cpu``, only the limit says it."""
    _, limit = resource.getrlimit(resource.RLIMIT_RSS)
    named = int(os.environ.get("SLURM_MEM_PER_NODE") or "0") << 20
    return min(named or math.inf, math.inf if limit == resource.RLIM_INFINITY else limit)


def handle(gpu: str) -> object:
    """What NVIDIA's library calls a GPU."""
    import pynvml

    if gpu.isdigit():
        return pynvml.nvmlDeviceGetHandleByIndex(int(gpu))
    return pynvml.nvmlDeviceGetHandleByUUID(gpu)


@contextlib.contextmanager
def last_words(*logs: Path) -> Iterator[None]:
    """If this fails, print the end of each log. So it gets into the report, which is all that others see of this
    machine."""
    try:
        yield
    except BaseException:  # also if the time is up
        for log in logs:
            if log.exists():
                said = log.read_text(errors="replace")[-LAST_WORDS:].strip()
                print(f"The end of {log.name}:\n{said}\n", flush=True)
        raise


@contextlib.contextmanager
def run(machine: Machine, flags: Sequence[str], pace: float = 0.2, **more: Any) -> Iterator[Training]:
    """Two replica groups that train, without Slurm. Cancelled at the end.

    Args:
        pace: seconds that a step takes at least.
        more: settings, as in docs/reference/settings.md.
    """
    settings = {"TFT_DEVICE": machine.device, "TFT_MIN_STEP_SECONDS": str(pace)}
    visible = ",".join(machine.visible(group) for group in (0, 1))
    env = {**os.environ, **settings, "CUDA_VISIBLE_DEVICES": visible}
    started = submit(
        CONFIG, replicas=2, cluster="local", env=env, ranks_per_node=machine.ranks, flags=list(flags), **more
    )
    folder = RunDir(started.path)
    logs = [folder.log(group, stream) for group in (0, 1) for stream in ("out", "err")]
    try:
        with last_words(*logs), Watcher.for_run(folder, Slurm()) as watcher:
            yield Training(None, folder, watcher)
    finally:
        started.cancel()
