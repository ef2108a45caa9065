"""The ranks of a replica group, as torchtitan connects them to share a model."""

from __future__ import annotations

import os
import sys
import warnings
from typing import Any

import torch
import torch.distributed as dist
from torchtitan.config import JobConfig
from torchtitan.config.job_config import Comm
from torchtitan.distributed import ParallelDims, utils
from torchtitan.tools.utils import device_type

from launcher.train.debug_server import FLIGHT_RECORDER_SIZE


def init_parallel_dims(config: JobConfig) -> ParallelDims:
    """Connect the ranks of this replica group. Returns how they share the model and its data."""
    if config.comm.trace_buf_size == Comm().trace_buf_size:  # the user has chosen no other size
        config.comm.trace_buf_size = FLIGHT_RECORDER_SIZE
    utils.init_distributed(config.comm, enable_cpu_backend=device_type != "cpu", base_folder=config.job.dump_folder)

    parallelism = config.parallelism
    dims = ParallelDims(
        dp_shard=parallelism.data_parallel_shard_degree,
        dp_replicate=parallelism.data_parallel_replicate_degree,
        cp=parallelism.context_parallel_degree,
        tp=parallelism.tensor_parallel_degree,
        pp=parallelism.pipeline_parallel_degree,
        ep=parallelism.expert_parallel_degree,
        etp=parallelism.expert_tensor_parallel_degree,
        world_size=dist.get_world_size(),
    )
    if dims.world_size > 1 and not dims.fsdp_enabled:
        sys.exit(
            "error: FSDP needs at least two of the ranks: set parallelism.data_parallel_shard_degree to -1, lower "
            "another degree, or take more nodes (--nodes-per-replica)"
        )
    tensor = dims.get_optional_mesh("tp")
    if tensor is not None and parallelism.enable_async_tensor_parallel and device_type != "cpu":
        enable_symmetric_memory(tensor.get_group())
    return dims


def enable_symmetric_memory(group: dist.ProcessGroup) -> None:
    """Let the GPUs that share tensors read the memory of each other.

    Works around: torchtitan 0.2.2 does not ask for that. Without it, torch 2.13 leaves out asynchronous tensor
    parallelism, and says nothing.
    """
    from torch.distributed import _symmetric_memory

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # torch says that nobody needs this any more
        _symmetric_memory.enable_symm_mem_for_group(group.group_name)


def patch_histc_for_cpu() -> None:
    """Works around: torch 2.13 has no histogram of integers on a CPU. torchtitan's experts count their tokens with
    it."""
    histogram = torch.histc

    def histc(values: torch.Tensor, **options: Any) -> torch.Tensor:
        if values.is_floating_point():
            return histogram(values, **options)
        return histogram(values.float(), **options).to(values.dtype)

    torch.histc = histc


def set_determinism(dims: ParallelDims, device: torch.device, config: JobConfig) -> None:
    """As torchtitan does, but it overwrites what the user may have set, and each new tensor would be filled."""
    name = "CUBLAS_WORKSPACE_CONFIG"
    before = os.environ.get(name)
    utils.set_determinism(dims, device, config.debug, distinct_seed_mesh_dims=["pp"])
    if before:
        os.environ[name] = before
    torch.utils.deterministic.fill_uninitialized_memory = False
