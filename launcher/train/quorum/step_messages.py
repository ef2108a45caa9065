"""The messages that ranks exchange in each step.

Every message stalls all GPUs, so there are only two. Each is a vector of integers that the participants sum:

1. `InterGroupMessage` goes to the same rank of all other replica groups, once the summed gradients have arrived.
2. `IntraGroupMessage` goes to the other ranks of the same group, together with the commit vote.

The GPU is idle meanwhile, and every tensor operation costs tens of microseconds. The fields of the messages are
therefore plain Python values.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch.distributed import ReduceOp

from launcher.train.quorum.step_manager import StepManager

Number = TypeVar("Number", int, float)


class StepRequests(NamedTuple):
    """Counts the ranks that request a new quorum, a faster transport, a save or a departure before the next step."""

    quorum: int = 0
    """Requests for a new quorum, typically because another group is waiting to join."""
    leave: int = 0
    """Requests to leave the run. The group leaves when all groups next request a quorum."""
    retry_transport: int = 0
    """Requests to retry a faster transport, which needs no new quorum."""
    save: int = 0
    """Requests to save a checkpoint outside the schedule."""


class HostResults(NamedTuple):
    """The values of `DeviceResults` in host memory."""

    loss: int
    checksum: int
    squared_norm: float
    expert_token_counts: NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class DeviceResults:
    """The values that the process needs from its GPU after a step, bundled so that it synchronizes only once."""

    loss: torch.Tensor
    """This rank's contribution to the mean loss, in units of 1 / LOSS_SCALE. Integer sums are order-independent."""
    squared_norm: torch.Tensor
    """This rank's contribution to the squared gradient norm, as a float64."""
    checksum: torch.Tensor
    """See `launcher.train.exchange.transfer_checksum`."""
    expert_token_counts: torch.Tensor
    """Number of tokens routed to each expert in this step."""

    def to_host(self) -> HostResults:
        """Copy the values to host memory in one transfer, waiting for the device."""
        scalars = self.loss, self.checksum, self.squared_norm
        row = torch.cat([*(scalar.flatten().view(torch.int64) for scalar in scalars), self.expert_token_counts])
        words = row.cpu().numpy()
        loss, checksum, squared_norm = struct.unpack_from("2qd", words.data)
        return HostResults(loss, checksum, squared_norm, words[len(scalars) :])


@dataclass(frozen=True, slots=True)
class InterGroupMessage:
    """The values that a rank sums with the same rank of all other replica groups, once per step."""

    loss: int
    requests: StepRequests
    checksum: int
    """Sums to 0 unless the gradients were corrupted in transit."""
    ready_us: Sequence[int]
    """For each group, the microseconds from the previous such message until it finished computing its share."""
    expert_token_counts: NDArray[np.int64]
    local_losses: Sequence[float]
    """For each group, the `loss` of this rank alone, scaled as if the group had computed the whole batch."""

    def all_reduce(self, manager: StepManager) -> InterGroupMessage:
        """Return the sum of this message across all replica groups.

        A lost group raises no exception here. Check ``manager`` for an error afterwards: if it has one, the result is
        undefined.
        """
        head = [self.loss, self.checksum, *self.requests, *self.ready_us, *_to_bits(self.local_losses)]
        words = np.concatenate((head, self.expert_token_counts), dtype=np.int64)
        manager.allreduce(torch.from_numpy(words), reduce_op=ReduceOp.SUM).wait()

        loss, checksum, *rest = words[: len(head)].tolist()
        requests, by_group = rest[: len(self.requests)], rest[len(self.requests) :]
        ready_us, local_losses = by_group[: len(self.ready_us)], _from_bits(by_group[len(self.ready_us) :])
        return InterGroupMessage(loss, StepRequests(*requests), checksum, ready_us, words[len(head) :], local_losses)


@dataclass(frozen=True, slots=True)
class IntraGroupMessage:
    """The loss, requests and gradient norm that the ranks of one group sum together with their commit vote."""

    loss: int
    requests: StepRequests
    infinite: int
    """Number of ranks with a non-finite gradient."""
    squared_norms: Sequence[float]
    """One float per rank. The integer sum preserves its bits, because all other ranks contribute zeros to that slot."""
    max_losses: Sequence[float]
    """For each rank, the highest of its `InterGroupMessage.local_losses`."""

    @property
    def max_loss(self) -> float:
        """The highest mean loss of any rank in any group, in the units of `loss`."""
        # With tensor or pipeline parallelism, only some ranks have a share of the loss.
        shares = [loss for loss in self.max_losses if loss]
        return len(shares) * max(shares, default=0.0)

    def to_words(self) -> list[int]:
        """Return the fields as 64-bit integers, with the raw bits of the floats."""
        return [self.loss, self.infinite, *self.requests, *_to_bits([*self.squared_norms, *self.max_losses])]

    @classmethod
    def from_words(cls, words: Sequence[int]) -> IntraGroupMessage:
        """Return the message for a result of `to_words`, or for a sum of such results."""
        loss, infinite, *rest = words
        requests, bits = rest[: len(StepRequests._fields)], rest[len(StepRequests._fields) :]
        floats = _from_bits(bits)
        ranks = len(floats) // 2
        return cls(loss, StepRequests(*requests), infinite, floats[:ranks], floats[ranks:])


def _to_bits(floats: Sequence[float]) -> tuple[int, ...]:
    return struct.unpack(f"{len(floats)}q", struct.pack(f"{len(floats)}d", *floats))


def _from_bits(words: Sequence[int]) -> tuple[float, ...]:
    return struct.unpack(f"{len(words)}d", struct.pack(f"{len(words)}q", *words))


def one_hot_slot(value: Number, number: int, *, size: int) -> list[Number]:
    """Return ``size`` zeros with ``value`` at index ``number``, so that a sum gathers the values."""
    slots = [type(value)(0)] * size
    slots[number] = value
    return slots
