"""Reuse the plan of a checkpoint save, because planning holds the GIL that the training thread needs.

Works around: torch 2.13 plans each save again, in time that grows with tensors times ranks, and broadcasts the metadata
to all ranks. Its own plan cache is shared by the whole process, and does not notice a changed dtype.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.planner import SavePlan
from torch.distributed.checkpoint.storage import WriteResult
from torch.distributed.tensor import DTensor, Placement

from launcher.train.quorum.collectives import max_over_ranks

Layout = dict[str, tuple[torch.Size, torch.dtype, tuple[Placement, ...]]]


def describe_layout(state: Mapping[str, torch.Tensor]) -> Layout:
    return {
        name: (tensor.shape, tensor.dtype, tensor.placements if isinstance(tensor, DTensor) else ())
        for name, tensor in state.items()
    }


@dataclass
class PlanCache:
    """One rank's part of the latest plan. A failed write leaves it valid."""

    layout: Layout = field(default_factory=dict)
    plan: SavePlan | None = None
    """What this rank writes, or None until planning has succeeded."""
    metadata: Metadata = field(default_factory=lambda: Metadata({}))
    """On rank 0, the shards of all ranks."""

    def discard_if_outdated(self, state: Mapping[str, torch.Tensor], group: dist.ProcessGroup) -> None:
        """Make all ranks plan again if any of them has no plan for ``state``. All ranks must call this."""
        layout = describe_layout(state)
        (is_outdated,) = max_over_ranks(self.plan is None or layout != self.layout, group=group)
        if is_outdated:
            self.plan = None
            self.layout = layout


class CachingPlanner(dcp.DefaultSavePlanner):
    """Plans a save only if the cache is empty. It needs a `CachedMetadataWriter` with the same cache."""

    def __init__(self, cache: PlanCache) -> None:
        super().__init__()
        self._cache = cache

    def create_local_plan(self) -> SavePlan:
        return super().create_local_plan() if self._cache.plan is None else SavePlan([])

    def create_global_plan(self, all_plans: list[SavePlan]) -> tuple[list[SavePlan], Metadata]:
        """Return empty metadata, because torch broadcasts it after the save."""
        if self._cache.plan is None:
            all_plans, self._cache.metadata = super().create_global_plan(all_plans)
            _share_equal_chunks(self._cache.metadata)
        return all_plans, Metadata({})

    def finish_plan(self, new_plan: SavePlan) -> SavePlan:
        if self._cache.plan is None:
            self._cache.plan = new_plan
        return self._cache.plan


def _share_equal_chunks(metadata: Metadata) -> None:
    """Keep one list of chunks per tensor shape, so that pickling and garbage collections visit far fewer objects."""
    shared: dict[object, list[ChunkStorageMetadata]] = {}
    for tensor in metadata.state_dict_metadata.values():
        if isinstance(tensor, TensorStorageMetadata):
            boxes = tuple((chunk.offsets, chunk.sizes) for chunk in tensor.chunks)
            tensor.chunks = shared.setdefault(boxes, tensor.chunks)


class CachedMetadataWriter(dcp.FileSystemWriter):
    def __init__(self, path: Path, cache: PlanCache, files: int) -> None:
        # The state is already in host memory. With copy-ahead, the writer would wait for the GPU's training work.
        super().__init__(path, per_thread_copy_ahead=0, thread_count=files)
        self._cache = cache

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        super().finish(replace(self._cache.metadata), results)  # torch adds the results to this copy.
