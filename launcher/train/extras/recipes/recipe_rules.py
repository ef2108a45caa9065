"""Preflight checks for recipes that would fail on every rank before the first step.

`fields.py` and torchtitan itself detect most of these errors.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torchtitan.tools.utils import get_peak_flops

from launcher.checkpoints.hf_model import has_safetensors
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.typical_speed import TYPICAL_MFU
from launcher.data.document_masks import document_mask_warnings
from launcher.data.mix import boundary_token_ids
from launcher.train.extras.recipes import hf_weights
from launcher.train.extras.recipes.recipe_model import TitanModel
from launcher.train.extras.recipes.recipe_settings import load_config
from launcher.train.runtime.config_errors import format_config_error


def check_model(flags: Sequence[str], settings: RankSettings, *, gpu: str) -> dict[str, Any]:
    """Return the problems and estimates of a recipe's model.

    This initializes the process group.
    """
    try:
        config = load_config(flags)
        model = TitanModel(config, 0, settings, dry_run=True)
    except (Exception, SystemExit) as error:
        return {"problems": [format_config_error(error)]}

    folder = config.checkpoint.initial_load_path
    problem = None
    if folder and has_safetensors(folder):
        problem = hf_weights.find_mismatch(Path(folder), config.recipe.model)
    shapes = model.weight_shapes()
    if getattr(config.recipe.model, "enable_weight_tying", False):  # A model without weights may not be tied yet.
        shapes.pop("lm_head.weight", None)
    notes = []
    if ignored := ", ".join(config.ignored):
        notes.append(f"these recipe fields are ignored in favor of the run settings: {ignored}")
    _, end_token = boundary_token_ids(config.training.dataset, config.training.dataset_path) or (None, None)
    if end_token is not None:  # A recipe's documents are delimited only by a recorded end token.
        notes += document_mask_warnings(config)
    peak_flops = get_peak_flops(gpu.upper()) if gpu else None
    return {
        "problems": [problem] if problem else [],
        "vocabulary": config.recipe.model.vocab_size,
        "parameters": model.num_parameters,
        "tensors": shapes,
        "speed": TYPICAL_MFU * peak_flops / model.flops_per_token if peak_flops else 0.0,
        "note": "\n".join(notes),
        **hf_weights.check_export(config.recipe.model),
    }
