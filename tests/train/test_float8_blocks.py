"""Sums of gradients in 8 bits."""

from __future__ import annotations

import pytest
import torch

from launcher.train.float8_blocks import BLOCK_SIZE, PACKED_BLOCK_BYTES, pack, round_, unpack

pytestmark = pytest.mark.torch


def gradients(blocks: int) -> torch.Tensor:
    """Numbers of very different sizes, some of them far smaller than their neighbours."""
    chance = torch.Generator().manual_seed(blocks)
    sizes = torch.exp(8 * torch.randn(blocks, 1, generator=chance))
    found = sizes * torch.randn(blocks, BLOCK_SIZE, generator=chance)
    found[torch.rand(found.shape, generator=chance) < 0.05] *= 1e-6
    found[0] = 0
    return found.flatten()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_rounded_number_is_near_and_stays(dtype: torch.dtype) -> None:
    numbers = gradients(1000).to(dtype)
    found = round_(numbers.clone())
    assert round_(found.clone()).equal(found)
    assert round_(-numbers).equal(-found)
    assert found.to(torch.bfloat16).to(dtype).equal(found), "the buffers hold it"

    before, after = (each.float().view(-1, BLOCK_SIZE)[1:] for each in (numbers, found))
    largest = before.abs().amax(1, keepdim=True)
    error = (after - before).abs()
    assert (error <= torch.maximum(before.abs() / 16, largest * 2**-17)).all()


@pytest.mark.parametrize("length", [0, 1, 32, 70])
def test_what_travels_is_what_was_rounded(length: int) -> None:
    numbers = gradients(10)[BLOCK_SIZE:][: 2 * length].view(2, length).to(torch.bfloat16)
    sent = pack(numbers)
    blocks = -(-length // BLOCK_SIZE)
    assert (sent.dtype, sent.shape) == (torch.uint8, (2, blocks, PACKED_BLOCK_BYTES))

    found = unpack(sent)
    assert found[:, :length].equal(round_(numbers.clone()))
    assert found[:, length:].eq(0).all()
    assert pack(found).equal(sent)


@pytest.mark.parametrize("bad", [float("inf"), float("-inf"), float("nan")])
def test_a_number_that_is_not_finite_is_not_lost(bad: float) -> None:
    numbers = torch.ones(2 * BLOCK_SIZE)
    numbers[3] = bad
    for found in (round_(numbers.clone()), unpack(pack(numbers))):
        assert found[:BLOCK_SIZE].isnan().all()
        assert found[BLOCK_SIZE:].eq(1).all(), "the next block is not to blame"


@pytest.mark.parametrize("size", [3.3e38, 1.7e38, 1e-30, 1e-32, 1e-45])
def test_huge_and_tiny_numbers(size: float) -> None:
    numbers = torch.full((BLOCK_SIZE,), size)
    numbers[0] = 0
    found = round_(numbers.clone())
    assert found[0] == 0
    expected = 0.0 if size < 1e-40 else size
    torch.testing.assert_close(found[1:], torch.full((BLOCK_SIZE - 1,), expected), rtol=0.07, atol=0)
    assert unpack(pack(numbers)).float().equal(found)
