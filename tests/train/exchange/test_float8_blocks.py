"""Tests of the block-scaled float8 format for gradient sums."""

from __future__ import annotations

import pytest
import torch

from launcher.train.exchange.float8_blocks import BLOCK_SIZE, PACKED_BLOCK_BYTES, pack, round_, unpack

pytestmark = pytest.mark.torch


def gradients(blocks: int) -> torch.Tensor:
    """Return values of widely varying magnitude, some of them far smaller than others in their block."""
    rng = torch.Generator().manual_seed(blocks)
    scales = torch.exp(8 * torch.randn(blocks, 1, generator=rng))
    values = scales * torch.randn(blocks, BLOCK_SIZE, generator=rng)
    values[torch.rand(values.shape, generator=rng) < 0.05] *= 1e-6
    values[0] = 0
    return values.flatten()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_float8_rounding_is_accurate_and_idempotent(dtype: torch.dtype) -> None:
    numbers = gradients(1000).to(dtype)
    rounded = round_(numbers.clone())
    assert round_(rounded.clone()).equal(rounded)
    assert round_(-numbers).equal(-rounded)
    assert rounded.to(torch.bfloat16).to(dtype).equal(rounded), "the bfloat16 buffers must hold the values exactly"

    before, after = (each.float().view(-1, BLOCK_SIZE)[1:] for each in (numbers, rounded))
    largest = before.abs().amax(1, keepdim=True)
    error = (after - before).abs()
    assert (error <= torch.maximum(before.abs() / 16, largest * 2**-17)).all()


@pytest.mark.parametrize("length", [0, 1, 32, 70])
def test_float8_pack_and_unpack_return_rounded_values(length: int) -> None:
    numbers = gradients(10)[BLOCK_SIZE:][: 2 * length].view(2, length).to(torch.bfloat16)
    packed = pack(numbers)
    blocks = -(-length // BLOCK_SIZE)
    assert (packed.dtype, packed.shape) == (torch.uint8, (2, blocks, PACKED_BLOCK_BYTES))

    unpacked = unpack(packed)
    assert unpacked[:, :length].equal(round_(numbers.clone()))
    assert unpacked[:, length:].eq(0).all()
    assert pack(unpacked).equal(packed)


@pytest.mark.parametrize("bad", [float("inf"), float("-inf"), float("nan")])
def test_non_finite_value_turns_only_its_float8_block_into_nan(bad: float) -> None:
    numbers = torch.ones(2 * BLOCK_SIZE)
    numbers[3] = bad
    for rounded in (round_(numbers.clone()), unpack(pack(numbers))):
        assert rounded[:BLOCK_SIZE].isnan().all()
        assert rounded[BLOCK_SIZE:].eq(1).all(), "the next block should be unaffected"


@pytest.mark.parametrize("size", [3.3e38, 1.7e38, 1e-30, 1e-32, 1e-45])
def test_float8_rounding_handles_huge_and_tiny_values(size: float) -> None:
    numbers = torch.full((BLOCK_SIZE,), size)
    numbers[0] = 0
    rounded = round_(numbers.clone())
    assert rounded[0] == 0
    expected = 0.0 if size < 1e-40 else size
    torch.testing.assert_close(rounded[1:], torch.full((BLOCK_SIZE - 1,), expected), rtol=0.07, atol=0)
    assert unpack(pack(numbers)).float().equal(rounded)
