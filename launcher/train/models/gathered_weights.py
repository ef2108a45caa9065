"""Gather weights once per step instead of twice per micro-batch, as far as the GPU has spare memory.

No value changes, so each replica group decides for itself, and may decide differently after a restart.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from launcher.common.protocol.exit_causes import GATHERED_WEIGHTS_DO_NOT_FIT, Cause, RankExit, is_oom_message
from launcher.train.gradients.shards import is_gathered_in_float8
from launcher.train.models.memory_estimate import EXCHANGE_BUFFER_BYTES
from launcher.train.quorum.collectives import max_over_ranks

#: GPU memory that stays free after the warm-up: for the exchange, for NCCL's connections between groups, and for blocks
#: that another stream still uses.
MARGIN_BYTES = EXCHANGE_BUFFER_BYTES + (4 << 30)


def measure_spare_bytes() -> int:
    """Return the GPU memory that no rank has needed so far, less the margin. All ranks must call this."""
    free, _ = torch.cuda.mem_get_info()
    spare = free + torch.cuda.memory_reserved() - torch.cuda.max_memory_reserved() - MARGIN_BYTES
    (shortage,) = max_over_ranks(-spare)
    return -shortage


def _gathered_bytes(weight: torch.Tensor, dtype: torch.dtype) -> int:
    """Return a weight's size on a rank after FSDP has gathered it. Tensor parallelism keeps it split."""
    size = weight.numel() * (1 if is_gathered_in_float8(weight) else dtype.itemsize)
    if isinstance(weight, DTensor) and "tp" in (weight.device_mesh.mesh_dim_names or ()):
        return size // weight.device_mesh["tp"].size()
    return size


class GatheredWeights:
    """The FSDP units that keep their gathered weights during a step."""

    def __init__(self) -> None:
        self.units: list[Any] = []

    def select(self, units: Iterable[Any], spare_bytes: int, dtype: torch.dtype) -> None:
        """Keep the first ``units`` that fit. They must not be nested."""
        for unit in units:
            spare_bytes -= sum(_gathered_bytes(weight, dtype) for weight in unit.parameters())
            if spare_bytes < 0:
                return
            unit.set_reshard_after_forward(False, recurse=False)
            self.units.append(unit)

    @contextlib.contextmanager
    def keep(self) -> Iterator[None]:
        """Reuse the weights in all passes of the block. However it ends, no copy remains that could miss an update."""
        for unit in self.units:
            unit.set_reshard_after_backward(False, recurse=False)
        try:
            yield
        finally:
            for unit in self.units:
                unit.set_reshard_after_backward(True, recurse=False)
                unit.reshard()

    @contextlib.contextmanager
    def explain_out_of_memory(self) -> Iterator[None]:
        """Mark a lack of GPU memory, after which the launcher restarts the ranks without gathered weights."""
        try:
            yield
        except RuntimeError as error:  # NCCL and cuDNN have no exception type for it.
            if not (self.units and is_oom_message(str(error))):
                raise
            message = "error: the GPU ran out of memory while the weights were gathered"
            raise RankExit(message, Cause.OUT_OF_MEMORY, error=GATHERED_WEIGHTS_DO_NOT_FIT) from error
