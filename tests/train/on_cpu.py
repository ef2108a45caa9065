"""Adapts torchtitan's models for CPU tests. The trainer imports this module with ``--experimental.custom_import``.

It adds a small mixture-of-experts model. It also replaces the attention of context parallelism, which torch 2.13 does
not implement on CPU, with one in which the ranks gather all keys and values.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed._functional_collectives import all_gather_single_autograd
from torch.nn.functional import scaled_dot_product_attention
from torchtitan.models.llama3.infra import parallelize
from torchtitan.models.llama4 import llama4_args
from torchtitan.models.moe import MoEArgs


def token_positions(rank: int, ranks: int, length: int) -> torch.Tensor:
    """Return the positions of a rank's tokens: one chunk from the start of the sequence and one from its end."""
    parts = torch.arange(length).chunk(2 * ranks)
    return torch.cat([parts[rank], parts[-1 - rank]])


def attention(
    mesh: Any, q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, *, is_causal: bool = True, **options: Any
) -> torch.Tensor:
    assert is_causal
    rank, ranks, length = mesh.get_local_rank(), mesh.size(), q.shape[2] * mesh.size()
    keys, values = (all_gather_single_autograd(each.contiguous(), 2, mesh.get_group()) for each in (k, v))
    all_positions = torch.cat([token_positions(each, ranks, length) for each in range(ranks)])
    mask = token_positions(rank, ranks, length)[:, None] >= all_positions[None, :]
    return scaled_dot_product_attention(q, keys, values, attn_mask=mask, **options)


def apply(modules: Sequence[nn.Module], mesh: Any, kind: str) -> None:
    assert kind == "sdpa"
    for module in modules:
        module.forward = functools.partial(attention, mesh)


parallelize.apply_cp_to_attention_module = apply
small_sizes = {"dim": 32, "n_layers": 2, "n_heads": 4, "moe_args": MoEArgs(num_experts=4)}
llama4_args["debugmodel"] = dataclasses.replace(llama4_args["debugmodel"], **small_sizes)
