"""Access a rank's shard of a tensor, and allocate host buffers for shards."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch.distributed.tensor import DTensor


def local_shard(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a tensor, without DTensor or float8 wrappers."""
    shard = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    inner: torch.Tensor = getattr(shard, "_tensor", shard)  # See `unwrap_float8`.
    return inner


def is_gathered_in_float8(weight: torch.Tensor) -> bool:
    return hasattr(weight.to_local() if isinstance(weight, DTensor) else weight, "_tensor")


@torch.no_grad()
def unwrap_float8(weight: torch.Tensor) -> torch.Tensor:
    """Return a weight without torchao's float8 wrapper, so that it can be saved.

    If FSDP all-gathers in float8, torchao wraps the local shard. The wrapper has no storage, so copying
    it yields garbage.
    """
    return with_local_shard(weight, local_shard(weight)) if is_gathered_in_float8(weight) else weight


def with_local_shard(tensor: torch.Tensor, shard: torch.Tensor) -> torch.Tensor:
    """Wrap ``shard`` so that it is sharded like ``tensor``."""
    if not isinstance(tensor, DTensor):
        return shard
    return DTensor.from_local(shard, tensor.device_mesh, tensor.placements, shape=tensor.shape, stride=tensor.stride())


def allocate_host_buffers(like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Allocate a zeroed host buffer for each tensor in ``like``.

    The tensors must have the same dtype, and may differ only in their first dimension. The buffers share one
    allocation, because torch rounds each pinned allocation up to a power of two.
    """
    sizes = [len(tensor) for tensor in like]
    pinned = any(tensor.device.type != "cpu" for tensor in like)
    return list(torch.zeros(sum(sizes), *like[0].shape[1:], dtype=like[0].dtype, pin_memory=pinned).split(sizes))
