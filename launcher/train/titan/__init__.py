"""The trainer's adapter for torchtitan 0.2.2. Other trainer code imports that version only through this package.

- `config.py`: loads the configuration, and builds the model and tokenizer that it describes
- `titan_model.py`: a model and its optimizer, sharded over the ranks of a replica group
- `device_mesh.py`: connects the ranks of a replica group
- `model_rules.py`: preflight checks for configurations that would fail on a rank
- `activations.py`: estimates the GPU memory of a micro-batch
- `upstream_trainer.py`: wraps torchtitan's own trainer for `launcher.train.torchtitan_trainer`
- `titan_metrics.py`: throughput, memory and loss metrics
"""

from launcher.train.titan.config import build_tokenizer, convert_to_hf, count_parameters, load_config
from launcher.train.titan.titan_metrics import TitanMetrics
from launcher.train.titan.titan_model import TitanModel, build_semi_sync

__all__ = [
    "TitanMetrics",
    "TitanModel",
    "build_semi_sync",
    "build_tokenizer",
    "convert_to_hf",
    "count_parameters",
    "load_config",
]
