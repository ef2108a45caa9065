"""What the ranks of a run tell each other in each step.

All GPUs wait for each message, so there are only two. Each is a row of integers, which all who take part add up:

1. `InterGroupMessage`: each rank to the same rank of all other replica groups, when it has the gradients of all
2. `IntraGroupMessage`: the ranks of a group to each other, with their votes whether the step counts

Only `StepMessage` knows how the fields of a message become such a row, and the sums become fields again.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, NamedTuple, Self

import torch
from torch.distributed import ReduceOp


class StepRequests(NamedTuple):
    """What ranks want to happen before the next step: how many of them want each."""

    quorum: int = 0
    """A new quorum, because another group waits to take part."""
    leave: int = 0
    """This group was told to leave, and does so when all ask for a new quorum."""


class StepMessage:
    """Numbers that many ranks add up at once. A message is a dataclass whose fields are tensors with 64 bits for each
    number, integers or `StepRequests`."""

    def to_tensor(self) -> torch.Tensor:
        """All fields, one behind the other."""
        return torch.cat([_to_int64(value) for value in self._values()])

    def from_tensor(self, row: torch.Tensor) -> Self:
        """A message with these fields, and what has become of `row`."""
        values = self._values()
        parts = row.split([_to_int64(value).numel() for value in values])
        return type(self)(*map(_from_int64, values, parts))

    def _values(self) -> list[Any]:
        return [getattr(self, field.name) for field in fields(self)]  # type: ignore[arg-type]


@dataclass(frozen=True, slots=True)
class DeviceResults(StepMessage):
    """What a process has to know of its GPU at the end of a step. It waits for the GPU only once."""

    loss: torch.Tensor
    """This rank's part of the mean loss, in steps of 1 / LOSS_SCALE: a sum of integers does not depend on their
    order."""
    is_infinite: torch.Tensor
    """1 if one of its summed gradients is infinite or not a number, else 0."""
    squared_norm: torch.Tensor
    """What it adds to the square of the gradients' norm."""
    checksum: torch.Tensor
    """See `launcher.train.exchange.transfer_checksum`."""
    expert_token_counts: torch.Tensor
    """How many tokens of the step each expert has had."""

    def to_host(self) -> Self:
        """A copy in host memory."""
        return self.from_tensor(self.to_tensor().cpu())


@dataclass(frozen=True, slots=True)
class InterGroupMessage(StepMessage):
    """From a rank to the same rank of all other replica groups."""

    loss: torch.Tensor
    requests: StepRequests
    checksum: torch.Tensor
    """The sum is 0, or the gradients are not those that were sent."""
    ready_us: torch.Tensor
    """For each group: microseconds from the last such message until it had computed its share."""
    expert_token_counts: torch.Tensor
    non_finite: torch.Tensor
    """See `launcher.train.non_finite.NonFiniteSteps.history`."""

    def all_reduce(self, manager: Any) -> Self:
        """The sums over all replica groups. If one is lost, ``manager`` has an error, and they may be anything."""
        row = self.to_tensor()
        manager.allreduce(row, reduce_op=ReduceOp.SUM).wait()
        return self.from_tensor(row)


@dataclass(frozen=True, slots=True)
class IntraGroupMessage(StepMessage):
    """From a rank to the others of its replica group."""

    loss: torch.Tensor
    requests: StepRequests
    infinite: torch.Tensor
    """How many ranks have an infinite gradient."""
    squared_norms: torch.Tensor
    """Of each rank, as floats: the others add zeros to its bits, which change nothing."""


def one_hot_slot(value: torch.Tensor | int, number: int, *, size: int) -> torch.Tensor:
    """Room for one value from each of so many senders, with that of sender ``number``. The sum over all senders has all
    values."""
    value = torch.as_tensor(value)
    places = torch.zeros(size, dtype=value.dtype)
    places[number] = value
    return places


def _to_int64(value: torch.Tensor | StepRequests) -> torch.Tensor:
    """A field as a row of integers with the same bits."""
    numbers = value if isinstance(value, torch.Tensor) else torch.tensor(value, dtype=torch.int64)
    return numbers.flatten().view(torch.int64)


def _from_int64(value: Any, row: torch.Tensor) -> Any:
    """A row of integers as a field such as ``value``."""
    if isinstance(value, torch.Tensor):
        return row.view(value.dtype).view(value.shape)
    return type(value)(*row.tolist())
