"""Detect silent data corruption (SDC) of gradients in transit.

In each step, every rank sums the raw bits of the gradients at each stage of the exchange::

    + computed parts     - received parts     + summed piece, once per group     - totals

Everything that is sent is also received, so these checksums add up to 0 over all replica groups. A flipped bit, or a
buffer that was read too early, makes the sum nonzero.
"""

from __future__ import annotations

import torch
from torch.nn.functional import pad

#: Word size of the checksum. torch would first copy smaller integers to this size in order to sum them.
WORD_BYTES = 8


def word_sum(tensor: torch.Tensor) -> torch.Tensor:
    """Sum the raw bytes of ``tensor`` as 64-bit words, with a zero-padded last word and wraparound on overflow.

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
        self._entries: list[torch.Tensor] = []

    def add(self, tensor: torch.Tensor, times: int = 1) -> None:
        """Add the `word_sum` of ``tensor``, multiplied by ``times``, to the checksum.

        Call this in the stream that uses the tensor.
        """
        self._entries.append(times * word_sum(tensor))

    def total(self, device: torch.device) -> torch.Tensor:
        """Synchronize the device and return this rank's contribution to the sum over all groups."""
        if device.type != "cpu":
            # Wait for all streams, so that the checksum cannot suffer from the same race that it should detect.
            torch.accelerator.synchronize()
        return torch.stack(self._entries).sum() if self._entries else torch.zeros((), dtype=torch.int64, device=device)
