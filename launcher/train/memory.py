"""Whether a model fits into the memory of its nodes and GPUs, and what to change if it does not.

Without this, a node would run out of memory at its first checkpoint, or a rank would start again and again.
"""

from __future__ import annotations

import contextlib
import math
import os
import resource
import socket
from collections.abc import Iterator
from typing import Any

import psutil
import torch

from launcher.common.exit_causes import Cause, RankExit
from launcher.train import float8_blocks
from launcher.train.gradients import (
    OFFLOAD_THRESHOLD,
    max_subtrees_per_group,
    num_device_sums,
    num_host_sums,
    sum_dtype,
)

#: Bytes of a parameter in float32: its weight, and two moments of the optimizer.
STATE_BYTES_PER_PARAM = 12
#: Bytes of it in DiLoCo's copy of the global weights, in host memory. The outer optimizer has as much, on the GPU.
OUTER_BYTES_PER_PARAM = 4
#: Bytes of its gradient in a sum that is in host memory, and in one that travels, by the type to which sums are
#: rounded.
SUM_BYTES_PER_PARAM = {
    torch.float32: (4.0, 4.0),
    torch.bfloat16: (2.0, 2.0),
    float8_blocks.VALUE_DTYPE: (2.0, float8_blocks.PACKED_BLOCK_BYTES / float8_blocks.BLOCK_SIZE),
}
#: Bytes of its gradient, and of sums that wait for others. On a GPU they are not in host memory.
GRADIENT_BYTES_PER_PARAM = 16
#: Bytes that each rank needs at least for Python and torch.
RANK_OVERHEAD_BYTES = 1 << 30
#: By how much torch's allocator takes more than the activations have. With this, `estimate_gpu_memory` gives what torchtitan has
#: published of Llama 3.1 8B on H100: 82 GiB on 8 GPUs, and 67 GiB on 128, with two samples of 8,192 tokens.
FRAGMENTATION_FACTOR = 1.25
#: Bytes of GPU memory for CUDA, for NCCL, and for buffers of the exchange.
GPU_LIBRARY_BYTES, EXCHANGE_BUFFER_BYTES = 3 << 30, 2 << 30


def estimate_host_memory(
    parameters: int,
    config: Any,
    *,
    ranks: int,
    nodes: int,
    on_gpu: bool,
    micro_batches: int = 1,
    groups: int = 1,
    sums: torch.dtype = torch.float32,
) -> dict[str, float]:
    """Bytes of host memory that a training needs on each node, by what they are for (calculated).

    Args:
        ranks: on each node.
        nodes: of each replica group.
        micro_batches: of each step.
        groups: that share a step.
        sums: to which each sum of gradients is rounded.
    """
    exchange = config.fault_tolerance
    shares_steps = exchange.enable and not exchange.semi_sync_method
    if exchange.enable and not shares_steps:
        micro_batches = -(-micro_batches // groups)  # each group has its own part of a step
    has_outer = exchange.enable and exchange.semi_sync_method == "diloco"
    # Weights in bfloat16 have moments and copies in bfloat16, too.
    width = 0.5 if config.training.dtype == "bfloat16" else 1.0

    own_parameters = parameters / nodes
    of_sum, of_sent = SUM_BYTES_PER_PARAM[sums if shares_steps else torch.float32]

    def buffers(size: float) -> float:
        """Host memory for buffers of this size, from which a GPU reads."""
        return ranks * pinned_block_bytes(size / ranks) if on_gpu else size

    needs: dict[str, float] = {}
    if not on_gpu:
        needs["the training"] = (STATE_BYTES_PER_PARAM * width + GRADIENT_BYTES_PER_PARAM) * own_parameters
    sent = of_sent * own_parameters
    if shares_steps:  # parts that are complete early wait for the last one
        exchanged = buffers(sent) * (max_subtrees_per_group(micro_batches, groups) - 1)
    else:  # over TCP, a sync sends all gradients, and receives as many
        exchanged = (buffers(sent) + sent) * (exchange.enable and exchange.process_group != "nccl")
    if exchanged:
        needs["the exchange of gradients"] = exchanged

    if count := num_host_sums(micro_batches):
        needs[f"sums of {OFFLOAD_THRESHOLD} and more micro-batches"] = buffers(of_sum * own_parameters) * count
    if has_outer:
        needs["the global weights"] = OUTER_BYTES_PER_PARAM * width * own_parameters
    if config.checkpoint.enable:
        needs["a copy for checkpoints"] = (
            (STATE_BYTES_PER_PARAM + OUTER_BYTES_PER_PARAM * has_outer) * width * own_parameters
        )
    return needs | {"processes": ranks * RANK_OVERHEAD_BYTES}


def estimate_gpu_memory(
    parameters: int, config: Any, activations: int, *, ranks: int, micro_batches: int, sums: torch.dtype = torch.float32
) -> dict[str, float]:
    """Bytes of memory that a training needs on each GPU, by what they are for (calculated).

    Args:
        activations: bytes of those of a micro-batch.
        ranks: of each replica group.
        micro_batches: of each step.
        sums: to which each sum of gradients is rounded.
    """
    exchange = config.fault_tolerance
    shares_steps = exchange.enable and not exchange.semi_sync_method
    width = 0.5 if config.training.dtype == "bfloat16" else 1.0
    own_parameters = parameters / ranks
    of_sum, _ = SUM_BYTES_PER_PARAM[sums if shares_steps else torch.float32]
    return {
        "weights and optimizer": (
            STATE_BYTES_PER_PARAM + OUTER_BYTES_PER_PARAM * (exchange.semi_sync_method == "diloco")
        )
        * width
        * own_parameters,
        "sums of gradients": of_sum * own_parameters * (num_device_sums(micro_batches) if shares_steps else 1),
        "activations": FRAGMENTATION_FACTOR * activations,
        "libraries": float(GPU_LIBRARY_BYTES + EXCHANGE_BUFFER_BYTES * exchange.enable),
    }


def pinned_block_bytes(size: float) -> int:
    """Bytes that torch takes for a block of pinned memory: it rounds up to a power of two."""
    return 1 << (math.ceil(size) - 1).bit_length()


def require_host_memory(parameters: int, config: Any, *, on_gpu: bool, micro_batches: int) -> None:
    """End this rank if its node has too little memory for the model, before anything is allocated."""
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE") or "1")
    nodes = int(os.environ.get("GROUP_WORLD_SIZE") or "1")
    groups = int(os.environ.get("NUM_REPLICA_GROUPS") or "1")

    needs = estimate_host_memory(
        parameters,
        config,
        ranks=ranks,
        nodes=nodes,
        on_gpu=on_gpu,
        micro_batches=micro_batches,
        groups=groups,
        sums=sum_dtype(os.environ.get("TFT_SUMS", "")),
    )

    needed = sum(needs.values())
    available = host_memory_limit()
    if needed <= available:
        return

    parts = ", ".join(f"{what} {size / 2**30:.0f}" for what, size in needs.items())
    raise out_of_memory_error(
        f"this model needs {needed / 2**30:.0f} GiB of memory on each node ({parts}), and {socket.gethostname()} has "
        f"{available / 2**30:.0f}",
        "--checkpoint.no-enable" if config.checkpoint.enable else "",
        "a larger --training.local_batch_size" if num_host_sums(micro_batches) else "",
    )


def host_memory_limit() -> int:
    """Bytes of memory that this job may use here.

    Slurm says it in this limit, which Linux ignores. SLURM_MEM_PER_NODE may be that of another job, in which somebody
    has typed `sbatch`.
    """
    whole = int(psutil.virtual_memory().total)
    _, limit = resource.getrlimit(resource.RLIMIT_RSS)
    return whole if limit == resource.RLIM_INFINITY else min(whole, limit)


@contextlib.contextmanager
def explain_gpu_oom(config: Any) -> Iterator[None]:
    """Say what to change if the model does not fit into the GPU."""
    try:
        yield
    except torch.OutOfMemoryError as error:
        whole = (
            f" of {torch.accelerator.get_memory_info()[1] / 2**30:.0f} GiB" if torch.accelerator.is_available() else ""
        )
        flags = ["--activation_checkpoint.mode=full"] if config.activation_checkpoint.mode != "full" else []
        if config.training.local_batch_size > 1:
            flags.append("a smaller --training.local_batch_size")
        raise out_of_memory_error(f"the model does not fit into the memory{whole} of a GPU", *flags) from error


def out_of_memory_error(what: str, *flags: str) -> RankExit:
    """The end of a rank, which comes again wherever it starts."""
    more = "more nodes for each replica group (--nodes-per-replica)"
    if os.environ.get("TFT_METHOD") == "ddp":  # there a group is always one GPU
        more = "--method hsdp"
    advice = ", or ".join(filter(None, [more, *flags]))
    return RankExit(f"error: {what}: take {advice}", Cause.OUT_OF_MEMORY)
