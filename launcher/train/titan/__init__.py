"""The trainer's adapter for torchtitan 0.2.2. Other trainer code imports that version only through this package."""

from launcher.train.titan.config import build_tokenizer, convert_to_hf, count_parameters, load_config
from launcher.train.titan.titan_metrics import TitanMetrics
from launcher.train.titan.titan_model import TitanModel, build_semi_sync
from launcher.train.titan_adapter import TitanAdapter

ADAPTER = TitanAdapter(load_config, TitanModel, TitanMetrics, build_tokenizer, count_parameters, convert_to_hf)

__all__ = [
    "ADAPTER",
    "TitanMetrics",
    "TitanModel",
    "build_semi_sync",
    "build_tokenizer",
    "convert_to_hf",
    "count_parameters",
    "load_config",
]
