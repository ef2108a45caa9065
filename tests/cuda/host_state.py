"""Repeat the host tensors of each heal over gloo. They contain the step number, which the stubs turn into 0."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import tiny_llama  # noqa: F401 (this module replaces it as the config's custom import)
import torch

from launcher.train.exchange.group_network import GroupNetwork
from launcher.train.exchange.state_copy import Chunk, StateCopy

original_copy_chunks = GroupNetwork.copy_chunks


def copy_chunks(network: GroupNetwork, copy: StateCopy, chunks: Sequence[Chunk]) -> None:
    original_copy_chunks(network, copy, chunks)
    host_copy = replace(copy, group=network.gloo_group, device=torch.device("cpu"), over_tcp=True)
    host_copy.transfer(host_copy.split(piece for chunk in chunks for piece in chunk if piece.is_cpu))


GroupNetwork.copy_chunks = copy_chunks
