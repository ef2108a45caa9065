"""Trials without a GPU. torchtitan 0.4 computes some things with GPUs only, and others in bfloat16, for which many CPUs
need 50 times as long."""

from __future__ import annotations

from itertools import pairwise
from types import FunctionType, SimpleNamespace
from typing import Any

import torch
from torch.nn.functional import scaled_dot_product_attention
from torchtitan import training_engine
from torchtitan.distributed.flex_shard import dist_muon
from torchtitan.models.common.attention import attention
from torchtitan.models.common.linear.linear import GroupedLinear
from torchtitan.observability.metrics import DeviceMemStats

#: torch, but for a type of numbers.
FLOAT32_TORCH = SimpleNamespace(**{**vars(torch), "bfloat16": torch.float32})


def patch_for_cpu(recipe: Any) -> None:
    """Have a CPU compute a recipe."""
    recipe.training.mixed_precision_param = recipe.training.mixed_precision_reduce = "float32"
    recipe.model.local_compile_regions = []
    figures = SimpleNamespace(
        device_name="cpu", reset_peak_stats=lambda: None, get_peak_stats=lambda: DeviceMemStats(*[0] * 6)
    )
    training_engine.build_device_memory_monitor = lambda: figures
    attention._varlen_attn = varlen_attention
    GroupedLinear._grouped_mm = grouped_mm
    dist_muon._zeropower_via_newtonschulz = lambda update, **options: FLOAT32_NEWTON_SCHULZ(update, **options).to(
        torch.bfloat16
    )


FLOAT32_NEWTON_SCHULZ = FunctionType(
    dist_muon._zeropower_via_newtonschulz.__code__, {**vars(dist_muon), "torch": FLOAT32_TORCH}
)


def varlen_attention(
    q: torch.Tensor,
    k: torch.Tensor,
    v: torch.Tensor,
    starts: torch.Tensor,
    *_: Any,
    window_size: tuple[int, int],
    scale: float | None = None,
    enable_gqa: bool = False,
    return_aux: Any = None,
    **__: Any,
) -> Any:
    """Each token sees those before it in its text, or only the last of them. If there is a ``return_aux``, somebody
    also wants the logarithm of the sum by which the weights of all tokens were divided."""
    most, after = window_size
    if after != 0:
        raise NotImplementedError("this attention needs a GPU")
    outputs = []
    sums = []
    for begin, end in pairwise(starts.tolist()):
        query, key, value = (each[begin:end].transpose(0, 1).float() for each in (q, k, v))
        if enable_gqa:
            key, value = (each.repeat_interleave(len(query) // len(each), 0) for each in (key, value))
        distance = torch.arange(end - begin)[:, None] - torch.arange(end - begin)
        sees = (distance >= 0) & (distance <= (most if most >= 0 else end))
        outputs.append(scaled_dot_product_attention(query, key, value, sees, scale=scale).transpose(0, 1))
        if return_aux is not None:
            scores = query @ key.mT * (query.shape[-1] ** -0.5 if scale is None else scale)
            sums.append(scores.masked_fill(~sees, -torch.inf).logsumexp(-1))
    whole = torch.cat(outputs).to(q.dtype)
    return whole if return_aux is None else (whole, torch.cat(sums, dim=1))


def grouped_mm(
    self: Any,
    *,
    input_RI: torch.Tensor,  # noqa: N803
    weight_EOI: torch.Tensor,  # noqa: N803
    offsets_E: torch.Tensor,  # noqa: N803
) -> torch.Tensor:
    """Each expert has its own rows; those after the last are padding."""
    ends = [0, *offsets_E.tolist(), len(input_RI)]
    weights = [*weight_EOI, torch.zeros_like(weight_EOI[0])]
    rows = input_RI.float()
    return torch.cat(
        [rows[begin:end] @ weight.mT for (begin, end), weight in zip(pairwise(ends), weights, strict=True)]
    ).to(input_RI.dtype)
