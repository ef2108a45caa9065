"""Hash weights, so that they can be compared across replica groups."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor


def weight_hash(weights: Iterable[torch.Tensor]) -> str:
    """Return a hash of this rank's shards as 16 hex digits, waiting for the device.

    Each shard is reduced to the XOR of its elements' bits (``torch.hash_tensor``), so the hash detects a change to any
    single weight, but ignores the order within a shard.
    """
    return str(AsyncWeightHash(weights))


def group_digest(state: Sequence[torch.Tensor]) -> int:
    """Hash ``state`` over all ranks of this replica group, which must all call this."""
    devices = {tensor.device for tensor in state}
    hashes = [weight_hash(tensor for tensor in state if tensor.device == device) for device in devices]
    total = torch.tensor(sum(int(each[:11], 16) for each in hashes))  # With 44 bits each, the sum cannot overflow.
    dist.all_reduce(total)
    return int(total)


class AsyncWeightHash:
    """A weight hash that the device computes asynchronously."""

    @torch.no_grad()
    def __init__(self, weights: Iterable[torch.Tensor]) -> None:
        shards = (weight.to_local() if isinstance(weight, DTensor) else weight for weight in weights)
        hashes = [torch.hash_tensor(shard.detach()).view(torch.int64) for shard in shards if shard.numel()]
        self._shard_hashes = (
            torch.stack(hashes).to("cpu", non_blocking=True) if hashes else torch.zeros(0, dtype=torch.int64)
        )
        self._ready = torch.accelerator.current_stream().record_event() if torch.accelerator.is_available() else None

    def __str__(self) -> str:
        """Wait for the device and return the hash."""
        if self._ready is not None:
            self._ready.synchronize()
        return hashlib.blake2b(repr(self._shard_hashes.tolist()).encode(), digest_size=8).hexdigest()
