"""What this kit adds to torchtitan's models: sizes of your own, tied embeddings, and published weights."""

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

#: What torchtitan calls the sizes of a Llama, by their names in ``[model.sizes]``.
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


def with_sizes(arguments: Any, sizes: Any) -> Any:
    """The ``arguments`` of ``model.flavor``, with sizes of the user's own: ``model.sizes`` of the configuration."""
    own = copy.deepcopy(arguments)
    for name, titan_name in TORCHTITAN_SIZE_NAMES.items():
        value = getattr(sizes, name)
        if value is not None:
            place = own.rope_scaling_args if hasattr(own.rope_scaling_args, titan_name) else own
            setattr(place, titan_name, value)

    if sizes.hidden_dim is not None:
        # torchtitan calculates this width, and rounds it up to a multiple.
        own.multiple_of = sizes.hidden_dim
        own.ffn_dim_multiplier = 0.5 * sizes.hidden_dim / int(2 * 4 * own.dim / 3)
    own.enable_weight_tying = sizes.tied_embeddings
    _check_sizes(own)
    return own


def _check_sizes(arguments: Any) -> None:
    """Raise a ValueError if no Llama can have these sizes. torchtitan would build such a model, or fail with an error
    that does not say why."""
    heads = arguments.n_heads
    keys = arguments.n_kv_heads or heads
    sizes = {"dim": arguments.dim, "n_layers": arguments.n_layers, "n_heads": heads, "n_kv_heads": keys}
    if small := [name for name, value in sizes.items() if value < 1]:
        raise ValueError(f"model.sizes: {small[0]} must be above 0, and not {sizes[small[0]]}")
    if arguments.dim % (2 * heads):
        raise ValueError(f"model.sizes: dim ({arguments.dim}) must be a multiple of twice n_heads ({heads})")
    if heads % keys:
        raise ValueError(f"model.sizes: n_heads ({heads}) must be a multiple of n_kv_heads ({keys})")


def model_sizes(arguments: Any, module: Any) -> Sizes:
    """The sizes of a model, by their names in ``[model.sizes]``."""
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
    """Give the last layer the weights of the embeddings."""
    module.output.weight = module.tok_embeddings.weight


@contextlib.contextmanager
def keep_embeddings_tied(parallelize: Callable[..., Any], module: Any) -> Iterator[None]:
    """Works around: torchtitan 0.2.2 makes the embeddings and the last layer two units of FSDP, and then each of them
    has weights of its own. Here they are one unit."""
    names = parallelize.__globals__
    if "fully_shard" not in names:  # some models are sharded by a function of another one
        names = names["apply_fsdp"].__globals__
    fully_shard = names["fully_shard"]

    def shard(part: Any, **options: Any) -> Any:
        if part is module.tok_embeddings:
            return part  # with the last layer, below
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
    """Give a model the weights in safetensors. Each rank takes its part of them.

    Args:
        parameters: those of this rank, by name.
        adapter: torchtitan's, which knows how others name and order these weights.
        is_tied: have the adapter know in each layer that the last one has the weights of the embeddings. That of
            torchtitan 0.4 asks for one of both each time.
    """
    wanted = dict(parameters)
    unused = torch.empty(0)
    for layer in group_by_layer(read_tensor_entries(folder)):
        given = {name: read_weight(weight) for name, weight in layer.items()}
        if is_tied and EMBEDDINGS_KEY not in given:
            given.setdefault(LM_HEAD_KEY, unused)
        # Less, if torchtitan calculates something: Llama 2 has the frequencies of its positions in its files.
        for name, value in adapter.from_hf(given).items():
            if name in wanted and value is not unused:  # not the last layer, if it is that of the embeddings
                copy_local_shard(wanted.pop(name), value)

    if wanted:
        raise ValueError(f"{folder} has no weights for {', '.join(wanted)}")


def group_by_layer(by_name: Mapping[str, TensorEntry]) -> Iterator[dict[str, TensorEntry]]:
    """The weights of one layer after the other: torchtitan puts several of them into one."""

    def layer(name: str) -> str:
        return re.sub(r"(layers\.\d+\.).*", r"\1", name)

    for _, names in groupby(sorted(by_name, key=layer), layer):
        yield {name: by_name[name] for name in names}


def read_weight(weight: TensorEntry) -> torch.Tensor:
    """Read one weight.

    Not with the library safetensors, which maps its files into memory: Lustre and NFS are then asked for a few pages at
    a time.
    """
    dtype: torch.dtype = getattr(torch, TORCH_DTYPES[weight.dtype])
    size = math.prod(weight.shape) * dtype.itemsize
    content = np.fromfile(weight.file, dtype=np.uint8, count=size, offset=weight.offset)
    return torch.from_numpy(content).view(dtype).view(weight.shape)


@torch.no_grad()
def copy_local_shard(parameter: torch.Tensor, value: torch.Tensor) -> None:
    """Give a rank its part of a weight."""
    if not isinstance(parameter, DTensor):
        parameter.copy_(value)
        return

    value = value.to(parameter.device, parameter.dtype)
    # Every rank has read the whole: nothing is sent.
    parts = distribute_tensor(value, parameter.device_mesh, parameter.placements, src_data_rank=None)
    parameter.to_local().copy_(parts.to_local())
