"""The messages that ranks exchange in each step.

Every message stalls all GPUs, so there are only two. Each is a vector of integers that the participants sum:

1. `InterGroupMessage` goes to the same rank of all other replica groups, once the summed gradients have arrived.
2. `IntraGroupMessage` goes to the other ranks of the same group, together with the commit vote.

`StepMessage` converts between the fields of a message and that vector. The GPU is idle meanwhile, so the conversion
skips every view that would change nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, NamedTuple, Self

import torch
from torch.distributed import ReduceOp


class StepRequests(NamedTuple):
    """Counts the ranks that request a new quorum or a faster transport before the next step, or to leave the run."""

    quorum: int = 0
    """Requests for a new quorum, typically because another group is waiting to join."""
    leave: int = 0
    """Requests to leave the run. The group leaves when all groups next request a quorum."""
    retry: int = 0
    """Requests to retry a faster transport, which needs no new quorum."""


class StepMessage:
    """Base class for dataclasses that are summed in one all-reduce. Fields are 64-bit tensors or `StepRequests`."""

    def to_tensor(self) -> torch.Tensor:
        """Concatenate the raw bits of all fields, which must be 64-bit and on one device, into one int64 vector."""
        return torch.cat([_to_int64(value) for value in self._values()])

    def from_tensor(self, row: torch.Tensor) -> Self:
        """Return a message with this message's field types and shapes, whose tensors are views of ``row``."""
        values = self._values()
        parts = row.split_with_sizes([each.numel() if isinstance(each, torch.Tensor) else len(each) for each in values])
        return type(self)(*map(_from_int64, values, parts))

    def _values(self) -> list[Any]:
        """Return the values of the dataclass fields, in order."""
        return [getattr(self, field.name) for field in fields(self)]  # type: ignore[arg-type]


@dataclass(frozen=True, slots=True)
class DeviceResults(StepMessage):
    """The values that the process needs from its GPU after a step, bundled so that it synchronizes only once."""

    loss: torch.Tensor
    """This rank's contribution to the mean loss, in units of 1 / LOSS_SCALE. Integer sums are order-independent."""
    is_infinite: torch.Tensor
    """1 if any summed gradient on this rank is infinite or NaN, otherwise 0."""
    squared_norm: torch.Tensor
    """This rank's contribution to the squared gradient norm."""
    checksum: torch.Tensor
    """See `launcher.train.exchange.transfer_checksum`."""
    expert_token_counts: torch.Tensor
    """Number of tokens routed to each expert in this step."""

    def to_host(self) -> Self:
        """Return a copy in host memory, waiting for the device."""
        return self.from_tensor(self.to_tensor().cpu())


@dataclass(frozen=True, slots=True)
class InterGroupMessage(StepMessage):
    """The values that a rank sums with the same rank of all other replica groups, once per step.

    They include the loss, requests, checksum and timing.
    """

    loss: torch.Tensor
    requests: StepRequests
    checksum: torch.Tensor
    """Sums to 0 unless the gradients were corrupted in transit."""
    ready_us: torch.Tensor
    """For each group, the microseconds from the previous such message until it finished computing its share."""
    expert_token_counts: torch.Tensor

    def all_reduce(self, manager: Any) -> Self:
        """Sum this message across all replica groups, wait for the result, and return it as a new message.

        A lost group raises no exception here. Check ``manager`` for an error afterwards: if it has one, the result is
        undefined.
        """
        row = self.to_tensor()
        manager.allreduce(row, reduce_op=ReduceOp.SUM).wait()
        return self.from_tensor(row)


@dataclass(frozen=True, slots=True)
class IntraGroupMessage(StepMessage):
    """The loss, requests and gradient norm that the ranks of one group sum together with their commit vote."""

    loss: torch.Tensor
    requests: StepRequests
    infinite: torch.Tensor
    """Number of ranks with a non-finite gradient."""
    squared_norms: torch.Tensor
    """One float per rank. The integer sum preserves its bits, because all other ranks contribute zeros to that slot."""


def one_hot_slot(value: torch.Tensor | int, number: int, *, size: int) -> torch.Tensor:
    """Return a CPU vector of ``size`` zeros with ``value`` at index ``number``, so that a sum gathers the values."""
    value = torch.as_tensor(value)
    slots = torch.zeros(size, dtype=value.dtype)
    slots[number] = value
    return slots


def _to_int64(value: torch.Tensor | StepRequests) -> torch.Tensor:
    """Reinterpret the bits of a 64-bit tensor as flat int64 values, or convert `StepRequests` to a CPU tensor."""
    if not isinstance(value, torch.Tensor):
        return torch.tensor(value, dtype=torch.int64)
    numbers = value if value.dim() == 1 else value.flatten()
    return numbers if numbers.dtype == torch.int64 else numbers.view(torch.int64)


def _from_int64(value: Any, row: torch.Tensor) -> Any:
    """Reinterpret ``row`` as a field with the type and shape of ``value``."""
    if not isinstance(value, torch.Tensor):
        return type(value)(*row.tolist())
    numbers = row if value.dtype == torch.int64 else row.view(value.dtype)
    return numbers if value.dim() == 1 else numbers.view_as(value)
