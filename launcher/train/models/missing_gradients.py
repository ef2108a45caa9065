"""Find weights that would never train. Neither the loss nor a comparison of the replica groups reveals them."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist

from launcher.train.gradients.shards import local_shard


def find_weights_without_gradient(weights: Mapping[str, torch.Tensor]) -> list[str]:
    """Return the weights whose gradient is zero on all ranks. All ranks must call this."""
    is_nonzero = {
        name: weight.grad is not None and bool(local_shard(weight.grad).any()) for name, weight in weights.items()
    }
    by_rank: list[dict[str, bool]] = [{}] * dist.get_world_size()
    dist.all_gather_object(by_rank, is_nonzero)
    names = {name for each in by_rank for name in each}
    return sorted(name for name in names if not any(each.get(name) for each in by_rank))
