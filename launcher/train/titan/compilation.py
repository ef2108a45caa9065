"""Adapt a compiled model, so that it is fast and has the gradients of the uncompiled one."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch._dynamo import OptimizedModule
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.utils._pytree import tree_map_only
from torchtitan.models.llama3.model import model as llama

from launcher.train.models.custom_code import is_custom

_complex_rotation = llama.apply_rotary_emb


def wait_for_collectives(values: Any) -> Any:
    """Replace the results of unfinished collectives with plain tensors, before they enter compiled code.

    Works around: compiled code of torch 2.13 to 2.16 waits for such a tensor itself, and drops its autograd history.
    With tensor parallelism, the embeddings then get no gradient.
    """
    return tree_map_only(AsyncCollectiveTensor, torch.clone, values)


def protect_compiled_inputs(module: nn.Module) -> None:
    for layer in module.modules():
        if isinstance(layer, OptimizedModule):
            layer.register_forward_pre_hook(lambda _, *inputs: wait_for_collectives(inputs), with_kwargs=True)


def tune_kernels() -> None:
    """Select faster kernels for all Llamas of this process. They round differently."""
    if not is_custom(llama.apply_rotary_emb):
        llama.apply_rotary_emb = _apply_rotary_emb


def _apply_rotary_emb(
    xq: torch.Tensor, xk: torch.Tensor, freqs_cis: torch.Tensor, positions: torch.Tensor | None = None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Rotate adjacent pairs, in real arithmetic if the layer is compiled.

    Works around: Inductor generates no code for complex numbers, so it cannot fuse torchtitan 0.2.2's rotation.
    """
    if not torch.compiler.is_compiling():
        return _complex_rotation(xq, xk, freqs_cis, positions)
    cos, sin = torch.view_as_real(llama.reshape_for_broadcast(freqs_cis, xq[..., ::2], positions)).split(1, dim=-1)
    signed_sin = sin * (2 * torch.arange(2, device=sin.device) - 1)

    def rotate(heads: torch.Tensor) -> torch.Tensor:
        pairs = heads.float().unflatten(-1, (-1, 2))
        return (pairs * cos + pairs.flip(-1) * signed_sin).flatten(-2).type_as(heads)

    return rotate(xq), rotate(xk)
