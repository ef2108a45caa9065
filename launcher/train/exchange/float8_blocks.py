"""Store gradient sums in 8 bits: one float8 per value, plus a power-of-two scale per block of 32 values.

A replica group rounds every sum this way, whether or not it sends that sum, so the result does not depend on which
groups take part. A rounded value is exactly representable in bfloat16, the type in which sums are stored and added.
Rounding it again does not change it.

All scale factors are powers of two, so every device computes the same bits.
"""

from __future__ import annotations

import torch
from torch.nn.functional import pad

#: Number of values that share a scale.
BLOCK_SIZE = 32
#: Size of a packed block, including its scale.
PACKED_BLOCK_BYTES = 33
#: Data type of unpacked values.
UNPACKED_DTYPE = torch.bfloat16

VALUE_DTYPE = torch.float8_e4m3fn
SCALE_DTYPE = torch.float8_e8m0fnu
#: The exponent bits of a float32.
EXPONENT_MASK = 0x7F800000
#: Blocks are scaled to below 256 and clamped to this value. Larger values could round up to 256, which would change the
#: block's scale the next time it is rounded.
MAX_SCALED_VALUE = 240.0
#: Lower bound on the magnitude used to choose a block's scale, so that bfloat16 can hold the smallest value.
MIN_BLOCK_MAGNITUDE = 2.0**-100


def pack(sums: torch.Tensor) -> torch.Tensor:
    """Pack values into uint8 blocks of 32 float8 values and their scale.

    The last dimension is padded with zeros and replaced by two: blocks, and the bytes of each block.
    """
    values, scales = _quantize(sums)
    return torch.cat([values.view(torch.uint8), scales.to(SCALE_DTYPE).view(torch.uint8)], -1)


def unpack(blocks: torch.Tensor) -> torch.Tensor:
    """Convert packed blocks to bfloat16 values, including the padding.

    One infinite value makes its block NaN.
    """
    values, scales = blocks[..., :BLOCK_SIZE].view(VALUE_DTYPE), blocks[..., BLOCK_SIZE:].view(SCALE_DTYPE)
    return (values.float() * scales.float()).to(UNPACKED_DTYPE).flatten(-2)


def round_(sums: torch.Tensor) -> torch.Tensor:
    """Round values in place, exactly as packing and unpacking them would."""
    values, scales = _quantize(sums)
    return sums.copy_((values.float() * scales).flatten(-2)[..., : sums.shape[-1]])


def _quantize(sums: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the float8 values and the power-of-two scale of each block."""
    blocks = pad(sums.float(), (0, -sums.shape[-1] % BLOCK_SIZE)).unflatten(-1, (-1, BLOCK_SIZE))
    largest = blocks.abs().amax(-1, keepdim=True)
    powers = (largest.view(torch.int32) & EXPONENT_MASK).view(torch.float32)
    scales = powers.clamp(min=MIN_BLOCK_MAGNITUDE) / 128
    return (blocks / scales).clamp(-MAX_SCALED_VALUE, MAX_SCALED_VALUE).to(VALUE_DTYPE), scales
