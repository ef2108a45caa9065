"""CPU implementations for trying a recipe without a GPU.

torchtitan 0.5 implements some operations only for GPUs, and runs others in bfloat16, which is 50 times slower on many
CPUs.
"""

from __future__ import annotations

import contextlib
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

#: A stand-in for the torch module in which ``bfloat16`` means float32.
FLOAT32_TORCH = SimpleNamespace(**{**vars(torch), "bfloat16": torch.float32})


def patch_for_cpu(recipe: Any) -> None:
    """Adapt ``recipe`` to the CPU, and patch torchtitan process-wide."""
    recipe.precision.param_dtype = recipe.precision.reduce_dtype = "float32"
    recipe.model.local_compile.regions = []
    memory_monitor = SimpleNamespace(
        device_name="cpu", reset_peak_stats=lambda: None, get_peak_stats=lambda: DeviceMemStats(*[0] * 6)
    )
    training_engine.build_device_memory_monitor = lambda: memory_monitor
    vars(torch.cpu)["current_device"] = lambda: 0  # The engine passes it to a barrier, which rejects "cpu".
    attention._varlen_attn = varlen_attention
    attention.sdpa_kernel = lambda *_, **__: contextlib.nullcontext()  # It would allow only GPU kernels.
    attention.current_flash_attention_impl = lambda: "FA4"  # Only that one differentiates gpt-oss's attention sinks.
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
    """Compute causal attention within the documents that ``starts`` delimits."""
    left_window, right_window = window_size
    if right_window != 0:
        raise NotImplementedError("non-causal attention requires a GPU")
    outputs = []
    log_sums = []
    for start, end in pairwise(starts.tolist()):
        query, key, value = (tensor[start:end].transpose(0, 1).float() for tensor in (q, k, v))
        if enable_gqa:
            key, value = (tensor.repeat_interleave(len(query) // len(tensor), 0) for tensor in (key, value))
        distance = torch.arange(end - start)[:, None] - torch.arange(end - start)
        mask = (distance >= 0) & (distance <= (left_window if left_window >= 0 else end))
        outputs.append(scaled_dot_product_attention(query, key, value, mask, scale=scale).transpose(0, 1))
        if return_aux is not None:
            scores = query @ key.mT * (query.shape[-1] ** -0.5 if scale is None else scale)
            log_sums.append(scores.masked_fill(~mask, -torch.inf).logsumexp(-1))
    output = torch.cat(outputs).to(q.dtype)
    return output if return_aux is None else (output, torch.cat(log_sums, dim=1))


def grouped_mm(
    self: Any,
    *,
    input_RI: torch.Tensor,  # noqa: N803
    weight_EOI: torch.Tensor,  # noqa: N803
    offsets_E: torch.Tensor,  # noqa: N803
) -> torch.Tensor:
    """Multiply each expert's input rows by its weights. Rows after the last offset are padding and yield zeros."""
    ends = [0, *offsets_E.tolist(), len(input_RI)]
    weights = [*weight_EOI, torch.zeros_like(weight_EOI[0])]
    rows = input_RI.float()
    return torch.cat(
        [rows[start:end] @ weight.mT for (start, end), weight in zip(pairwise(ends), weights, strict=True)]
    ).to(input_RI.dtype)
