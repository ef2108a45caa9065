"""The trainer's adapter for torchtitan 0.5, whose recipes are Python functions (``--recipe module:function``).

For a recipe, `launcher.train.trainer` uses this package instead of `launcher.train.titan`. The run has the same
settings as a run with a TOML file.
"""

from launcher.train.extras.recipes.hf_weights import convert_to_hf
from launcher.train.extras.recipes.recipe_metrics import TitanMetrics
from launcher.train.extras.recipes.recipe_model import TitanModel
from launcher.train.extras.recipes.recipe_settings import build_tokenizer, count_parameters, load_config
from launcher.train.titan_adapter import TitanAdapter

ADAPTER = TitanAdapter(load_config, TitanModel, TitanMetrics, build_tokenizer, count_parameters, convert_to_hf)

__all__ = [
    "ADAPTER",
    "TitanMetrics",
    "TitanModel",
    "build_tokenizer",
    "convert_to_hf",
    "count_parameters",
    "load_config",
]
