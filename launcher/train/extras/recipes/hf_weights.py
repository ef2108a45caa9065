"""Import and export the weights of torchtitan 0.5 models in Hugging Face format.

torchtitan's state dict adapters convert the weight names and layouts, and `hf_configs` builds ``config.json``.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.tools.utils import set_default_dtype

from launcher.checkpoints.hf_model import OMITTED_CODE_KEY, check_shapes, has_untied_head, read_tensor_entries
from launcher.config.config_type import JobConfig
from launcher.train import checkpoint as checkpoints
from launcher.train.extras.recipes.hf_configs import HfConfig, build_hf_config, find_omitted_settings
from launcher.train.models.custom_code import find_custom_code
from launcher.train.models.model_extensions import load_hf_weights


def convert_to_hf(config: JobConfig, checkpoint: Path) -> tuple[dict[str, torch.Tensor], HfConfig]:
    """Load a checkpoint as Hugging Face weights and ``config.json`` fields."""
    recipe = config.recipe
    description = build_hf_config(recipe.model)
    with torch.device("meta"), set_default_dtype(TORCH_DTYPE_MAP[recipe.precision.dtype]):
        module = recipe.model.build()
    if custom_code := _find_omitted_code(recipe.model, module):
        description[OMITTED_CODE_KEY] = custom_code
    weights = {name: torch.empty_like(tensor, device="cpu") for name, tensor in unique_weights(module).items()}
    checkpoints.load({f"model.{name}": tensor for name, tensor in weights.items()}, checkpoint)
    return move_to_hf_names(recipe.model, module, weights), description


def check_export(model_config: Any) -> dict[str, object]:
    """Return the fields of a `ModelCheckResult` that describe what an export of the model would lack."""
    try:
        build_hf_config(model_config)
    except ValueError as error:
        return {"export_problem": str(error)}
    with torch.device("meta"):
        return {"omitted_code": _find_omitted_code(model_config, model_config.build())}


def _find_omitted_code(model_config: Any, module: nn.Module) -> list[str]:
    return [*find_custom_code(module), *find_omitted_settings(model_config)]


def move_to_hf_names(model_config: Any, module: nn.Module, weights: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return ``weights`` under Hugging Face names.

    This empties ``weights``, to avoid holding two copies of the model in memory.
    """
    converted = state_dict_adapter(model_config).to_hf(with_tied_aliases(module, weights))
    weights.clear()
    for name in converted:  # torchtitan fuses several weights into one tensor
        converted[name] = converted[name].clone(memory_format=torch.contiguous_format)
    return dict(converted)


def load(module: nn.Module, model_config: Any, folder: Path) -> None:
    """Load this rank's shards of ``module`` from the safetensors in ``folder``."""
    load_hf_weights(
        unique_weights(module), state_dict_adapter(model_config), folder, is_tied=model_config.enable_weight_tying
    )


def find_mismatch(folder: Path, model_config: Any) -> str | None:
    """Return why the model cannot start from the weights in ``folder``, if it cannot."""
    try:
        _require_matching_model(folder, model_config)
    except (OSError, ValueError) as error:
        return f"the weights in {folder} cannot be used: {' '.join(str(error).split())}"
    return None


def _require_matching_model(folder: Path, model_config: Any) -> None:
    from transformers import AutoConfig

    recipe_config = AutoConfig.for_model(**build_hf_config(model_config))
    published_config = AutoConfig.from_pretrained(folder)
    names = [
        name for name in build_hf_config(model_config) if name not in ("architectures", "rope_scaling", "rope_theta")
    ]
    for name in (*names, "rope_parameters"):
        published, expected = (getattr(config, name, None) for config in (published_config, recipe_config))
        if published != expected:
            raise ValueError(f"{name} is {published} in the published model but {expected} in the recipe")

    with torch.device("meta"):
        module = model_config.build()
    needed = state_dict_adapter(model_config).to_hf(with_tied_aliases(module, unique_weights(module)))
    check_shapes(read_tensor_entries(folder), {name: weight.shape for name, weight in needed.items()})
    if model_config.enable_weight_tying and has_untied_head(folder):
        raise ValueError(
            "the output layer differs from the embeddings; set enable_weight_tying to False in the recipe's model"
        )


def state_dict_adapter(model_config: Any) -> Any:
    return model_config._owner.state_dict_adapter_cls(model_config, None)


def unique_weights(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return the tensors that a checkpoint stores. Tied weights appear once."""
    saved_names = module.state_dict().keys()
    return {
        name: tensor for name, tensor in (*module.named_parameters(), *module.named_buffers()) if name in saved_names
    }


def with_tied_aliases(module: nn.Module, weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """List each tied weight under all of its names, as torchtitan's adapters expect."""
    first_names = {id(tensor): name for name, tensor in module.named_parameters()}
    all_parameters = module.named_parameters(remove_duplicate=False)
    return {**weights, **{name: weights[first_names[id(tensor)]] for name, tensor in all_parameters}}
