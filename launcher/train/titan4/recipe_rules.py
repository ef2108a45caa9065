"""What would fail on each rank before its first step. Most of that, `fields.py` and torchtitan say themselves."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torchtitan.tools.utils import get_peak_flops

from launcher.checkpoints.hf_model import has_safetensors
from launcher.train.failure import format_config_error
from launcher.train.titan4 import hf_weights
from launcher.train.titan4.recipe_model import TitanModel
from launcher.train.titan4.recipe_settings import load_config

#: Part of a GPU's speed that trainings with torchtitan reach: that of version 0.2.2, because nobody has measured this
#: one here.
TYPICAL_MFU = 0.35


def check_model(flags: Sequence[str], *, gpu: str) -> dict[str, Any]:
    """Build the model of a recipe, as `launcher.train.titan.model_rules.check_model` does with that of a TOML file."""
    try:
        config = load_config(flags)
        model = TitanModel(config, 0, dry_run=True)
    except (Exception, SystemExit) as error:
        return {"problems": [format_config_error(error)]}

    folder = config.checkpoint.initial_load_path
    problem = hf_weights.find_mismatch(Path(folder), config.recipe.model) if folder and has_safetensors(folder) else ""
    ignored = ", ".join(config.ignored)
    return {
        "problems": [problem] if problem else [],
        "vocabulary": config.recipe.model.vocab_size,
        "parameters": model.num_parameters,
        "speed": TYPICAL_MFU * get_peak_flops(gpu.upper()) / model.flops_per_token if gpu else 0.0,
        "note": f"of the recipe, these have no effect, because the settings say them: {ignored}" if ignored else "",
    }
