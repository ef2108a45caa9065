"""FSDP's sums of gradients, added in the order of the ranks.

NCCL adds in the order of its rings, and may connect the GPUs of another node in another order. With three and more
ranks, the last bits of a sum depend on that. Here each rank gets the gradients of all ranks for its part of the model,
and adds them itself. The ranks send as many bytes as for NCCL's own sums in a ring.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_api import ReduceScatter


def use_ordered_reduce_scatter(module: nn.Module) -> None:
    """Have FSDP add all gradients of this model so."""
    for part in module.modules():
        if isinstance(part, FSDPModule):
            part.set_force_sum_reduction_for_comms(True)
            part.set_custom_reduce_scatter(OrderedReduceScatter())


class OrderedReduceScatter(ReduceScatter):
    """Takes the place of NCCL's reduce-scatter."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: dist.ReduceOp,
        async_op: bool = False,
    ) -> None:
        """FSDP calls this in a stream of its own, and waits for that stream."""
        assert op == dist.ReduceOp.SUM
        assert not async_op
        arrived = torch.empty_like(input_tensor)
        dist.all_to_all_single(arrived, input_tensor, group=group)

        first, second, *others = arrived.chunk(group.size())
        torch.add(first, second, out=output_tensor)
        for part in others:
            output_tensor.add_(part)
