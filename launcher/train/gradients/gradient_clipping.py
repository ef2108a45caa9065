"""Clip the gradient norm with bitwise identical results in all replica groups.

torchtitan computes the norm with a floating-point all-reduce inside each group. NCCL may add in a different order on a
different node, which changes the last bits of the norm and therefore the weights. Here every rank receives the
contributions of all ranks and sums them exactly, so the order does not matter.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from launcher.train.gradients.shards import local_shard

#: Keeps the factor finite if all gradients are 0, as in torch.
EPSILON = 1e-6


@torch.no_grad()
def local_squared_norm(parameters: Iterable[nn.Parameter], stages: int = 1) -> torch.Tensor:
    """Return this rank's share of the squared gradient norm.

    At least one parameter must have a gradient. ``stages`` is the pipeline parallel degree.
    """
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    norms = torch.stack(torch._foreach_norm(list(map(local_shard, gradients)), dtype=torch.float32)).double()
    return (
        norms.square()
        / _cached_tensor(norms.device, *(_replication_factor(gradient) // stages for gradient in gradients))
    ).sum()


@functools.lru_cache(maxsize=1)
def _cached_tensor(device: torch.device, *numbers: int) -> torch.Tensor:
    """Cache the tensor, because a copy in every step would block the process."""
    return torch.tensor(numbers, dtype=torch.float64, device=device)


@torch.no_grad()
def clip_gradients(parameters: Iterable[nn.Parameter], max_norm: float, parts: Iterable[float]) -> float:
    """Clip the gradients in place, and return the norm before clipping.

    ``parts`` must contain the `local_squared_norm` of every rank.
    """
    shards = [local_shard(parameter.grad) for parameter in parameters if parameter.grad is not None]
    return clip_buffers(shards, max_norm, parts)


@torch.no_grad()
def clip_buffers(buffers: Sequence[torch.Tensor], max_norm: float, parts: Iterable[float]) -> float:
    """Clip plain gradient tensors as `clip_gradients` does."""
    norm = math.sqrt(math.fsum(parts))
    factor = max_norm / (norm + EPSILON)
    if factor < 1:
        torch._foreach_mul_(list(buffers), factor)
    return norm


def _replication_factor(gradient: torch.Tensor) -> int:
    """Return the number of copies of each shard, assuming no pipeline."""
    shards = 1
    if isinstance(gradient, DTensor):
        for size, placement in zip(gradient.device_mesh.shape, gradient.placements, strict=True):
            if not placement.is_replicate():
                shards *= size
    return dist.get_world_size() // shards
