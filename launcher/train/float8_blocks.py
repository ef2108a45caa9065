"""Sums of gradients in 8 bits: a float8 for each number, and a power of two for each block of 32 neighbours.

A replica group rounds each of its sums like this, whether it sends it or not. So the result does not depend on the
groups. A rounded number also fits into a bfloat16: there it waits, and is added. To round it again does not change it.

All factors are powers of two. So every device finds the same bits.
"""

from __future__ import annotations

import torch
from torch.nn.functional import pad

#: Numbers that share a power of two, and the bytes in which they travel.
BLOCK_SIZE, PACKED_BLOCK_BYTES = 32, 33
#: The type of numbers that are not packed.
UNPACKED_DTYPE = torch.bfloat16

VALUE_DTYPE, SCALE_DTYPE = torch.float8_e4m3fn, torch.float8_e8m0fnu
#: The bits of a float32 that are its power of two.
EXPONENT_MASK = 0x7F800000
#: A block is scaled to less than 256. Larger numbers than this one would be rounded to 256, and the block would then
#: get another power when it is rounded again.
MAX_SCALED_VALUE = 240.0
#: No block is scaled as if its largest number were smaller. So a bfloat16 can hold the smallest one.
MIN_BLOCK_MAGNITUDE = 2.0**-100


def pack(sums: torch.Tensor) -> torch.Tensor:
    """Numbers as they travel: in place of the last dimension come its blocks, and their bytes."""
    numbers, units = _quantize(sums)
    return torch.cat([numbers.view(torch.uint8), units.to(SCALE_DTYPE).view(torch.uint8)], -1)


def unpack(blocks: torch.Tensor) -> torch.Tensor:
    """The numbers again. If the last block was not full, zeros follow. One infinite number makes its whole block
    NaN."""
    numbers, units = blocks[..., :BLOCK_SIZE].view(VALUE_DTYPE), blocks[..., BLOCK_SIZE:].view(SCALE_DTYPE)
    return (numbers.float() * units.float()).to(UNPACKED_DTYPE).flatten(-2)


def round_(sums: torch.Tensor) -> torch.Tensor:
    """Round numbers in their place, as if they were packed and unpacked."""
    numbers, units = _quantize(sums)
    return sums.copy_((numbers.float() * units).flatten(-2)[..., : sums.shape[-1]])


def _quantize(sums: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The numbers of each block, and the power of two by which they are multiplied."""
    blocks = pad(sums.float(), (0, -sums.shape[-1] % BLOCK_SIZE)).unflatten(-1, (-1, BLOCK_SIZE))
    largest = blocks.abs().amax(-1, keepdim=True)
    powers = (largest.view(torch.int32) & EXPONENT_MASK).view(torch.float32)
    units = powers.clamp(min=MIN_BLOCK_MAGNITUDE) / 128
    return (blocks / units).clamp(-MAX_SCALED_VALUE, MAX_SCALED_VALUE).to(VALUE_DTYPE), units
