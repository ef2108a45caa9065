"""Published models of torchtitan's families, as the library transformers has them. torchtitan knows the names and the
order of their weights, and `families` their ``config.json``.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.tools.utils import set_default_dtype

from launcher.checkpoints.hf_model import check_shapes, has_untied_head, read_tensor_entries
from launcher.train import checkpoint as checkpoints
from launcher.train.llama import load_hf_weights
from launcher.train.titan4.hf_configs import HfConfig, build_hf_config


def convert_to_hf(config: Any, checkpoint: Path) -> tuple[dict[str, torch.Tensor], HfConfig]:
    """The weights of a checkpoint with the names of the library transformers, and what its ``config.json`` says of the
    model. Raises a ValueError if this model cannot be described."""
    recipe = config.recipe
    description = build_hf_config(recipe.model)
    with torch.device("meta"), set_default_dtype(TORCH_DTYPE_MAP[recipe.training.dtype]):
        module = recipe.model.build()
    weights = {name: torch.empty_like(tensor, device="cpu") for name, tensor in unique_weights(module).items()}
    checkpoints.load({f"model.{name}": tensor for name, tensor in weights.items()}, checkpoint)
    return move_to_hf_names(recipe.model, module, weights), description


def move_to_hf_names(model: Any, module: nn.Module, weights: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Weights with the names of the library transformers, each in memory of its own. ``weights`` has them by
    torchtitan's names. It is empty afterwards, so that the memory is not needed twice."""
    converted = state_dict_adapter(model).to_hf(with_tied_aliases(module, weights))
    weights.clear()
    for name in converted:  # torchtitan has several in one
        converted[name] = converted[name].clone(memory_format=torch.contiguous_format)
    return dict(converted)


def load(module: nn.Module, model: Any, folder: Path) -> None:
    """Give a model the weights in safetensors. ``model`` is what the recipe says of it."""
    load_hf_weights(unique_weights(module), state_dict_adapter(model), folder, is_tied=model.enable_weight_tying)


def find_mismatch(folder: Path, model: Any) -> str:
    """Why a model cannot begin with the weights in a folder; empty if it can."""
    try:
        _require_matching_model(folder, model)
    except (OSError, ValueError) as error:
        return f"the weights in {folder} cannot be used: {' '.join(str(error).split())}"
    return ""


def _require_matching_model(folder: Path, model: Any) -> None:
    """Refuse another model than that of the recipe."""
    from transformers import AutoConfig

    own_config = AutoConfig.for_model(**build_hf_config(model))
    their_config = AutoConfig.from_pretrained(folder)
    names = [name for name in build_hf_config(model) if name not in ("architectures", "rope_scaling", "rope_theta")]
    for name in (*names, "rope_parameters"):
        published, wanted = (getattr(each, name, None) for each in (their_config, own_config))
        if published != wanted:
            raise ValueError(f"their model has {name} {published}, and that of the recipe {wanted}")

    with torch.device("meta"):
        module = model.build()
    needed = state_dict_adapter(model).to_hf(with_tied_aliases(module, unique_weights(module)))
    check_shapes(read_tensor_entries(folder), {name: weight.shape for name, weight in needed.items()})
    if model.enable_weight_tying and has_untied_head(folder):
        raise ValueError(
            "their last layer differs from the embeddings: set enable_weight_tying to False in the recipe's model"
        )


def state_dict_adapter(model: Any) -> Any:
    """torchtitan's, which knows how others name and order the weights of this model."""
    return model._owner.state_dict_adapter_cls(model, None)


def unique_weights(module: nn.Module) -> dict[str, torch.Tensor]:
    """All that a checkpoint has of a model, by name. Tied weights are there once."""
    kept = module.state_dict().keys()
    return {name: tensor for name, tensor in (*module.named_parameters(), *module.named_buffers()) if name in kept}


def with_tied_aliases(module: nn.Module, weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Weights with both names of tied ones, as torchtitan's adapters want them."""
    first = {id(tensor): name for name, tensor in module.named_parameters()}
    every = module.named_parameters(remove_duplicate=False)
    return {**weights, **{name: weights[first[id(tensor)]] for name, tensor in every}}
