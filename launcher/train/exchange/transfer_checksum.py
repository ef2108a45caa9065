"""Detect silent data corruption (SDC) of gradients in transit.

In each step, every rank sums the raw bits of the gradients at each stage of the exchange::

    + computed parts     - received parts     + summed piece, once per group     - totals

Everything that is sent is also received, so these checksums add up to 0 over all replica groups. A flipped bit, or a
buffer that was read too early, makes the sum nonzero.
"""

from __future__ import annotations

from collections import defaultdict

import torch
from torch.nn.functional import pad

#: Word size of the checksum. torch would first copy smaller integers to this size in order to sum them.
WORD_BYTES = 8


def word_sum(tensor: torch.Tensor) -> torch.Tensor:
    """Sum the raw bytes of ``tensor`` as 64-bit words, wrapping on overflow.

    Trailing zeros and word order do not affect the result.
    """
    flat = tensor.detach().flatten().view(torch.uint8)
    end = len(flat) // WORD_BYTES * WORD_BYTES
    total = flat[:end].view(torch.int64).sum()
    if end < len(flat):
        total += pad(flat[end:], (0, end + WORD_BYTES - len(flat))).view(torch.int64).sum()
    return total


class TransferChecksum:
    """Accumulates one rank's share of a checksum that sums to 0 over all groups if no transfer was corrupted."""

    def __init__(self) -> None:
        self._sums: defaultdict[int, list[torch.Tensor]] = defaultdict(list)
        """The word sums by their multiplier. Multiplying each one separately would cost a kernel launch."""

    def add(self, tensor: torch.Tensor, times: int = 1) -> None:
        """Add ``tensor`` to the checksum. Call this in the stream that uses the tensor."""
        self._sums[times].append(word_sum(tensor))

    def total(self, device: torch.device) -> torch.Tensor:
        """Return this rank's checksum without waiting for the device.

        The current stream must already wait for every stream in which `add` was called.
        """
        total = torch.zeros((), dtype=torch.int64, device=device)
        for times, sums in self._sums.items():
            total.add_(torch.stack(sums).sum(), alpha=times)
        return total
