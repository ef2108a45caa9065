"""Test how the sender of a heal prepares its messages."""

import pytest
import torch

from launcher.train.exchange.state_copy import join_pieces, split_bytes
from launcher.train.exchange.transfer_checksum import word_sum

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")


def test_aligned_piece_of_a_large_tensor_is_not_copied():
    _, chunk = split_bytes([torch.arange(32.0)], chunk_bytes=64)
    assert join_pieces(chunk, CPU).data_ptr() == chunk[0].data_ptr()


@pytest.mark.parametrize("chunk_bytes", [21, 64, 1000])
def test_joined_chunks_keep_their_bytes_and_checksum_at_any_alignment(chunk_bytes):
    for chunk in split_bytes([torch.arange(32.0), torch.arange(20.0)[1:], torch.ones(3)], chunk_bytes):
        joined, expected = join_pieces(chunk, CPU), torch.cat(chunk)
        assert torch.equal(joined, expected)
        assert word_sum(joined) == word_sum(expected)
