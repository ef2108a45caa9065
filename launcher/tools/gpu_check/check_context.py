"""The user's request, and the context that each check receives: the machine, the models and the timeouts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from launcher.common.project_paths import PACKAGED_DIR
from launcher.common.system import wait_until
from launcher.run.directory import Outputs
from launcher.tools.gpu_check.catalog import Check, total_seconds
from launcher.tools.gpu_check.machine import Machine, host_memory_bytes

#: The packaged config, because the user may have edited the copy in the working directory.
DEBUG_CONFIG = PACKAGED_DIR / "configs" / "debug-cpu.toml"
#: Micro-batches per step, each with one sample per rank.
MICRO_BATCHES = 8
#: The timeout between replica groups, as in the configs for GPUs.
EXCHANGE_TIMEOUT_SECONDS = 30.0
#: Timeout for each event that a check waits for. The check's own time limit usually expires first.
EVENT_TIMEOUT_SECONDS = 240.0
#: Memory per parameter on the GPUs of one group, and on the host for both groups.
GPU_BYTES_PER_PARAMETER = 24
HOST_BYTES_PER_PARAMETER = 64
#: GPU memory that a rank needs for activations and libraries.
GPU_OVERHEAD_BYTES = 8e9


class Model(NamedTuple):
    """A Llama, and the torchtitan flags that derive it from `DEBUG_CONFIG`."""

    name: str
    parameters: float
    flags: tuple[str, ...]


def _resized(name: str, parameters: float, dim: int, layers: int, heads: int = 16) -> Model:
    sizes = {"dim": dim, "n_layers": layers, "n_heads": heads}
    return Model(name, parameters, tuple(f"--model.sizes.{size}={value}" for size, value in sizes.items()))


TINY = _resized("tiny", 0.4e6, 64, 2, heads=4)
DEBUG_MODEL = Model("6M", 6e6, ())
LLAMA_94M = _resized("94M", 94e6, 1024, 7)
LLAMA_500M = _resized("500M", 0.5e9, 2048, 9)
LLAMA_1B = _resized("1B", 1e9, 2048, 20)
LLAMA_8B = Model("8B", 8e9, ("--model.flavor=8B",))


class Problem(str):
    """A line of the report that makes its check fail, without stopping it."""


@dataclass(frozen=True, slots=True)
class CheckRequest:
    """The checks to run and their options, which travel to the Slurm job as JSON."""

    checks: tuple[Check, ...]
    device: str
    outputs: Path
    interface: str = ""
    trust_local_users: str = "off"
    patience: float = 1.0
    """Multiplier for all timeouts."""
    is_small: bool = False
    """Whether to test the checks themselves, with small models and few repetitions."""

    @property
    def seconds(self) -> float:
        """Time limit for all checks together."""
        return total_seconds(self.checks) * self.patience


@dataclass(frozen=True, slots=True)
class CheckContext:
    """The argument of each check."""

    request: CheckRequest
    machine: Machine

    @property
    def folder(self) -> Path:
        """The checks' directory, which keeps their files apart from the user's runs."""
        return Outputs(self.request.outputs).gpu_check

    def largest_model(self, limit: Model = LLAMA_8B) -> Model:
        """Return the largest model up to ``limit`` that fits both groups.

        A shared GPU gets the smallest one, because NCCL then waits for the other process at each piece that it sends.
        """
        if self.request.is_small:
            return TINY
        for model in () if self.machine.is_shared else (LLAMA_8B, LLAMA_1B, LLAMA_500M):
            gpu_bytes = GPU_BYTES_PER_PARAMETER * model.parameters / self.machine.ranks + GPU_OVERHEAD_BYTES
            fits_host = HOST_BYTES_PER_PARAMETER * model.parameters < host_memory_bytes()
            if model.parameters <= limit.parameters and gpu_bytes < self.machine.gpu_bytes and fits_host:
                return model
        return LLAMA_94M

    def trainer_flags(self, model: Model, ranks: int = 0) -> list[str]:
        """Return the flags with which `DEBUG_CONFIG` trains ``model`` like a config for GPUs.

        A small check trains `TINY` instead. ``ranks`` is the size of a group, and defaults to its number of GPUs.
        """
        data = self.folder / "assets" / "debug"
        timeout_ms = 1000 * EXCHANGE_TIMEOUT_SECONDS * self.request.patience
        flags = [
            f"--model.hf_assets_path={data / 'tokenizer'}",
            f"--training.dataset_path={data}",
            f"--training.global_batch_size={MICRO_BATCHES * (ranks or self.machine.ranks)}",
            f"--fault_tolerance.process_group_timeout_ms={timeout_ms:.0f}",
            f"--comm.init_timeout_seconds={300 * self.request.patience:.0f}",
            "--comm.trace_buf_size=20000",  # Enables NCCL's Flight Recorder, as torchtitan does by default.
        ]
        if self.request.is_small:
            return [*flags, *TINY.flags, "--training.seq_len=32"]
        # Up to 3,072 tokens, torch would sum the gradients of the embeddings with another kernel than in a real run.
        return [*flags, *model.flags, "--training.seq_len=4096", "--training.mixed_precision_param=bfloat16"]

    def wait_for(self, condition: Callable[[], object], description: str) -> None:
        seconds = EVENT_TIMEOUT_SECONDS * self.request.patience
        if not wait_until(lambda: bool(condition()), seconds, interval=0.1):
            raise TimeoutError(f"waited {seconds:.0f} s for {description}")
