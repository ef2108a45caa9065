"""Finds silent data corruption (SDC) of gradients that travel: whether all have arrived as they were sent.

In each step, every rank adds up the bits of the gradients wherever they come by::

    + what it has computed     - what has arrived     + what it has summed, for each group     - the totals

Over all replica groups that is 0. If one bit was lost on the way, or somebody has read a number too early, it is not.
"""

from __future__ import annotations

import torch
from torch.nn.functional import pad

#: Bytes that are added up at once. Smaller words would be copied to such ones first.
WORD_BYTES = 8


def word_sum(numbers: torch.Tensor) -> torch.Tensor:
    """The sum of their bits, in words. Zeros at the end do not change it, nor the order of the words."""
    flat = numbers.detach().flatten().view(torch.uint8)
    end = len(flat) // WORD_BYTES * WORD_BYTES
    total = flat[:end].view(torch.int64).sum()
    if end < len(flat):
        total += pad(flat[end:], (0, end + WORD_BYTES - len(flat))).view(torch.int64).sum()
    return total


class TransferChecksum:
    """The balance of one rank, in one step."""

    def __init__(self) -> None:
        self._entries: list[torch.Tensor] = []

    def add(self, numbers: torch.Tensor, times: int = 1) -> None:
        """Add the bits of these numbers, in the stream that works on them."""
        self._entries.append(times * word_sum(numbers))

    def total(self, device: torch.device) -> torch.Tensor:
        """What this rank adds to the sum over all groups."""
        if device.type != "cpu":
            torch.accelerator.synchronize()  # of all streams: a wait that is missing elsewhere must not be missed here
        return torch.stack(self._entries).sum() if self._entries else torch.zeros((), dtype=torch.int64, device=device)
