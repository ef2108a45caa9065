"""Copy a rank's state to host memory, from which a thread can save it while training continues.

Works around: torch's stager deep-copies all Python attributes of a tensor, including its device mesh, and depends on
their types. In torch 2.11, it also closes itself after its first copy. A checkpoint needs only the values.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping

import torch

from launcher.train.gradients.shards import local_shard
from launcher.train.save_plans import Layout, describe_layout


class StagingBuffers:
    """Host buffers for one copy of the state, which all saves reuse."""

    def __init__(self) -> None:
        self._layout: Layout = {}
        self._buffers: dict[str, torch.Tensor] = {}

    @torch.no_grad()
    def allocate(self, state: Mapping[str, torch.Tensor]) -> None:
        """Keep the buffers that fit ``state``, and allocate the missing ones."""
        layout = describe_layout(state)
        self._buffers = {name: each for name, each in self._buffers.items() if layout.get(name) == self._layout[name]}
        self._layout = layout
        for name, tensor in state.items():
            if name not in self._buffers:
                self._buffers[name] = _allocate_like(tensor)

    @torch.no_grad()
    def copy(self, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return a copy of ``state``, which the next call overwrites."""
        self.allocate(state)
        for name, tensor in state.items():
            local_shard(self._buffers[name]).copy_(local_shard(tensor), non_blocking=True)
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        return {name: self._buffers[name] for name in state}


def _allocate_like(tensor: torch.Tensor) -> torch.Tensor:
    """Allocate a host buffer that is sharded like ``tensor``, and map its pages."""
    buffer = torch.zeros_like(tensor, device="cpu")
    if tensor.is_cuda and local_shard(buffer).numel() > 1:
        _pin(local_shard(buffer).untyped_storage())
    return buffer


def _pin(storage: torch.UntypedStorage) -> None:
    """Pin memory in place. torch's allocator for pinned memory would round its size up to a power of two."""
    runtime = torch.cuda.cudart()
    if code := int(runtime.cudaHostRegister(storage.data_ptr(), storage.nbytes(), 0)):
        raise RuntimeError(f"cannot pin {storage.nbytes():,} bytes of host memory for checkpoints: CUDA error {code}")
    unpin = weakref.finalize(storage, runtime.cudaHostUnregister, storage.data_ptr())
    unpin.atexit = False  # CUDA may already have shut down.
