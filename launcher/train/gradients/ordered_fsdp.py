"""Make FSDP add gradients in rank order.

NCCL adds in ring order, and the rings can differ between nodes. With three or more ranks, the last bits of a sum
depend on that order. Here each rank receives every rank's gradients for its shard and adds them locally. This sends
the same number of bytes as NCCL's ring reduce-scatter.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_api import ReduceScatter


def use_ordered_reduce_scatter(module: nn.Module) -> None:
    for part in module.modules():
        if isinstance(part, FSDPModule):
            part.set_force_sum_reduction_for_comms(True)
            part.set_custom_reduce_scatter(OrderedReduceScatter())


class OrderedReduceScatter(ReduceScatter):
    """Replaces NCCL's reduce-scatter with an all-to-all followed by additions in rank order."""

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: dist.ReduceOp | dist.ReduceOp.RedOpType,
        async_op: bool = False,
    ) -> None:
        """Sum each shard in rank order, which requires at least two ranks.

        FSDP calls this on a separate stream and waits for it.
        """
        assert op == dist.ReduceOp.SUM
        assert not async_op
        received = torch.empty_like(input_tensor)
        dist.all_to_all_single(received, input_tensor, group=group)

        first, second, *others = received.chunk(group.size())
        torch.add(first, second, out=output_tensor)
        for part in others:
            output_tensor.add_(part)
