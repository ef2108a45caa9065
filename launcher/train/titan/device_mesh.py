"""Set up the ranks of a replica group for torchtitan: process group, parallelism and determinism."""

from __future__ import annotations

import os
import sys
import warnings
from typing import Any

import torch
import torch.distributed as dist
from torchtitan.config.job_config import Comm
from torchtitan.distributed import ParallelDims, utils
from torchtitan.tools.utils import device_type

from launcher.config.config_type import JobConfig
from launcher.train.runtime.debug_server import FLIGHT_RECORDER_SIZE
from launcher.train.runtime.flight_recorder import preserve_recorder_settings


def init_parallel_dims(config: JobConfig) -> ParallelDims:
    """Initialize ``torch.distributed``, and return torchtitan's parallelism layout.

    All ranks of the group must call this. It may change the Flight Recorder size in ``config``.
    """
    if config.comm.trace_buf_size == Comm().trace_buf_size:  # the user kept the default
        config.comm.trace_buf_size = FLIGHT_RECORDER_SIZE
    with preserve_recorder_settings(device_type):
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
            f"error: FSDP needs at least two ranks, but the other degrees use all {dims.world_size}; lower one of them "
            "or double the nodes (--nodes-per-replica, or sbatch -N), with parallelism.data_parallel_shard_degree=-1"
        )
    tensor = dims.get_optional_mesh("tp")
    if tensor is not None and parallelism.enable_async_tensor_parallel and device_type != "cpu":
        enable_symmetric_memory(tensor.get_group())
    return dims


def enable_symmetric_memory(group: dist.ProcessGroup) -> None:
    """Allow the GPUs of a tensor-parallel group to access each other's memory.

    Works around: torchtitan 0.2.2 does not enable symmetric memory, and without it torch 2.13 silently skips
    asynchronous tensor parallelism.
    """
    from torch.distributed import _symmetric_memory

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # torch marks this call as no longer necessary
        _symmetric_memory.enable_symm_mem_for_group(group.group_name)


def patch_histc_for_cpu() -> None:
    """Make ``torch.histc`` accept integer tensors on CPU, process-wide.

    Works around: torch 2.13 has no integer histogram on CPU, and torchtitan's MoE layers use it to count tokens.
    """
    histogram = torch.histc

    def histc(values: torch.Tensor, **options: Any) -> torch.Tensor:
        if values.is_floating_point():
            return histogram(values, **options)
        return histogram(values.float(), **options).to(values.dtype)

    torch.histc = histc  # type: ignore[assignment]


def set_determinism(dims: ParallelDims, device: torch.device, config: JobConfig) -> None:
    """Seed the RNGs and apply torchtitan's determinism settings. All ranks of the group must call this.

    This differs from torchtitan in two ways: a nonempty ``CUBLAS_WORKSPACE_CONFIG`` is restored after torchtitan
    overwrites it, and deterministic mode does not fill the uninitialized memory of new tensors.
    """
    name = "CUBLAS_WORKSPACE_CONFIG"
    before = os.environ.get(name)
    utils.set_determinism(dims, device, config.debug, distinct_seed_mesh_dims=["pp"])
    if before:
        os.environ[name] = before
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
