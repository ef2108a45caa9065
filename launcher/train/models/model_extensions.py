"""Extend torchtitan's models with custom sizes, tied embeddings and Hugging Face weights."""

from __future__ import annotations

import contextlib
import copy
import math
import re
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.distributed.tensor import DTensor, distribute_tensor

from launcher.checkpoints.hf_model import (
    EMBEDDINGS_KEY,
    LM_HEAD_KEY,
    TORCH_DTYPES,
    Sizes,
    TensorEntry,
    read_tensor_entries,
)

#: Maps the keys of ``[model.sizes]`` to torchtitan's attribute names.
TORCHTITAN_SIZE_NAMES = {
    "dim": "dim",
    "n_layers": "n_layers",
    "n_heads": "n_heads",
    "n_kv_heads": "n_kv_heads",
    "vocab_size": "vocab_size",
    "norm_eps": "norm_eps",
    "rope_theta": "rope_theta",
    "rope_factor": "scaling_factor",
    "rope_low_freq_factor": "low_freq_factor",
    "rope_high_freq_factor": "high_freq_factor",
    "rope_original_length": "original_max_position_embeddings",
}
#: The keys of ``[model.sizes]`` that a Qwen3's arguments have under the same names.
QWEN3_SIZE_NAMES = (
    "dim", "hidden_dim", "n_layers", "n_heads", "n_kv_heads", "head_dim", "vocab_size", "norm_eps", "rope_theta"
)  # fmt: skip


def with_sizes(arguments: Any, sizes: Any) -> Any:
    """Return a copy of a Llama's ``arguments`` with ``[model.sizes]`` applied."""
    if sizes.head_dim is not None:
        raise ValueError("model.sizes: a Llama's head_dim is always dim / n_heads; remove head_dim")
    resized = copy.deepcopy(arguments)
    for name, titan_name in TORCHTITAN_SIZE_NAMES.items():
        value = getattr(sizes, name)
        if value is not None:
            target = resized.rope_scaling_args if hasattr(resized.rope_scaling_args, titan_name) else resized
            setattr(target, titan_name, value)
    if sizes != type(sizes)():  # A user's model may have other rules for its own flavors.
        _check_sizes(resized)

    if sizes.hidden_dim is not None:
        # torchtitan derives the hidden size from dim and rounds it up to multiple_of. Make it round up to hidden_dim.
        resized.multiple_of = sizes.hidden_dim
        resized.ffn_dim_multiplier = 0.5 * sizes.hidden_dim / int(2 * 4 * resized.dim / 3)
    resized.enable_weight_tying = sizes.tied_embeddings or getattr(arguments, "enable_weight_tying", False)
    return resized


def with_qwen3_sizes(arguments: Any, sizes: Any) -> Any:
    """Return a copy of a dense Qwen3's ``arguments`` with ``[model.sizes]`` applied."""
    resized = copy.deepcopy(arguments)
    resized.enable_weight_tying = sizes.tied_embeddings
    for name, value in vars(sizes).items():
        if value is None or name == "tied_embeddings":
            continue
        if name not in QWEN3_SIZE_NAMES:
            raise ValueError(f"model.sizes: torchtitan's Qwen3 has no RoPE scaling; remove {name}")
        if value <= 0:
            raise ValueError(f"model.sizes: {name} must be greater than 0, got {value}")
        setattr(resized, name, value)
    if resized.head_dim % 2:
        raise ValueError(f"model.sizes: head_dim ({resized.head_dim}) must be even")
    _check_head_groups(resized)
    return resized


def _check_sizes(arguments: Any) -> None:
    """Reject invalid sizes, which torchtitan would accept or report unclearly."""
    heads = arguments.n_heads
    kv_heads = arguments.n_kv_heads or heads
    sizes = {"dim": arguments.dim, "n_layers": arguments.n_layers, "n_heads": heads, "n_kv_heads": kv_heads}
    if small := [name for name, value in sizes.items() if value < 1]:
        raise ValueError(f"model.sizes: {small[0]} must be greater than 0, got {sizes[small[0]]}")
    if arguments.dim % (2 * heads):
        raise ValueError(f"model.sizes: dim ({arguments.dim}) must be a multiple of twice n_heads ({heads})")
    _check_head_groups(arguments)


def _check_head_groups(arguments: Any) -> None:
    heads = arguments.n_heads
    kv_heads = arguments.n_kv_heads or heads
    if heads % kv_heads:
        raise ValueError(f"model.sizes: n_heads ({heads}) must be a multiple of n_kv_heads ({kv_heads})")


def model_sizes(arguments: Any, module: Any, model_type: str = "llama") -> Sizes:
    """Return the ``[model.sizes]`` of ``module``, which must contain layer 0."""
    if model_type == "qwen3":
        sizes = {name: getattr(arguments, name) for name in QWEN3_SIZE_NAMES}
        kv_heads = arguments.n_kv_heads or arguments.n_heads
        return {**sizes, "n_kv_heads": kv_heads, "tied_embeddings": arguments.enable_weight_tying}
    scaling = arguments.rope_scaling_args
    sizes = {
        name: getattr(scaling if hasattr(scaling, titan_name) else arguments, titan_name)
        for name, titan_name in TORCHTITAN_SIZE_NAMES.items()
    }
    return {
        **sizes,
        "n_kv_heads": sizes["n_kv_heads"] or sizes["n_heads"],
        "hidden_dim": len(module.layers["0"].feed_forward.w1.weight),
        "tied_embeddings": arguments.enable_weight_tying,
    }


def tie_embeddings(module: Any) -> None:
    module.output.weight = module.tok_embeddings.weight


@contextlib.contextmanager
def keep_embeddings_tied(parallelize: Callable[..., Any], module: Any) -> Iterator[None]:
    """Make ``parallelize`` put the embeddings and the output layer in one FSDP unit.

    Works around: torchtitan 0.2.2 puts them in separate FSDP units, which unties their weights.
    """
    names = parallelize.__globals__
    if "fully_shard" not in names:  # Some models reuse another model's sharding function.
        names = names["apply_fsdp"].__globals__
    fully_shard = names["fully_shard"]

    def shard(part: Any, **options: Any) -> Any:
        if part is module.tok_embeddings:
            return part  # Sharded together with the output layer, below.
        if isinstance(part, list) and module.output in part:
            tie_embeddings(module)
            part = [module.tok_embeddings, *part]
        return fully_shard(part, **options)

    names["fully_shard"] = shard
    try:
        yield
    finally:
        names["fully_shard"] = fully_shard


@torch.no_grad()
def load_hf_weights(
    parameters: Mapping[str, torch.Tensor], adapter: Any, folder: Path, *, is_tied: bool = False
) -> None:
    """Load this rank's shards from safetensors files, ignoring extra weights.

    Args:
        parameters: This rank's parameters, by name.
        adapter: torchtitan's state dict adapter, which converts Hugging Face names and layouts.
        is_tied: True to pass the adapter a placeholder output weight with each layer. For tied embeddings, the adapters
            of Qwen3 and of torchtitan 0.5 require either the embeddings or the output weight in every call.
    """
    remaining = dict(parameters)
    placeholder = torch.empty(0)
    for layer in group_by_layer(read_tensor_entries(folder)):
        hf_weights = {name: read_weight(weight) for name, weight in layer.items()}
        if is_tied and EMBEDDINGS_KEY not in hf_weights:
            hf_weights.setdefault(LM_HEAD_KEY, placeholder)
        # The adapter drops tensors that torchtitan computes itself, such as the RoPE frequencies in Llama 2 files.
        for name, value in adapter.from_hf(hf_weights).items():
            if name in remaining and value is not placeholder:  # Skips the output layer if it is tied.
                copy_local_shard(remaining.pop(name), value)

    if remaining:
        raise ValueError(f"{folder} has no weights for {', '.join(remaining)}")


def group_by_layer(by_name: Mapping[str, TensorEntry]) -> Iterator[dict[str, TensorEntry]]:
    """Yield the weights of each transformer layer together, and every other weight on its own.

    torchtitan fuses several weights of a layer into one, so they must be converted together.
    """

    def layer(name: str) -> str:
        return re.sub(r"(layers\.\d+\.).*", r"\1", name)

    for _, names in groupby(sorted(by_name, key=layer), layer):
        yield {name: by_name[name] for name in names}


def read_weight(weight: TensorEntry) -> torch.Tensor:
    """Read one weight from its safetensors file.

    This avoids the safetensors library, which memory-maps files and so reads only a few pages at a time
    from Lustre and NFS.
    """
    dtype: torch.dtype = getattr(torch, TORCH_DTYPES[weight.dtype])
    size = math.prod(weight.shape) * dtype.itemsize
    content = np.fromfile(weight.file, dtype=np.uint8, count=size, offset=weight.offset)
    return torch.from_numpy(content).view(dtype).view(weight.shape)


@torch.no_grad()
def copy_local_shard(parameter: torch.Tensor, value: torch.Tensor) -> None:
    """Copy this rank's shard of the full tensor ``value`` into ``parameter``."""
    if not isinstance(parameter, DTensor):
        parameter.copy_(value)
        return

    value = value.to(parameter.device, parameter.dtype)
    # Every rank has read the full tensor, so no communication is needed.
    parts = distribute_tensor(value, parameter.device_mesh, parameter.placements, src_data_rank=None)
    parameter.to_local().copy_(parts.to_local())
