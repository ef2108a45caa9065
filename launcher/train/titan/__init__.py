"""What the trainer takes from torchtitan 0.2.2. No other package of the trainer imports torchtitan.

- `config.py`: its configuration, and the models that this stands for
- `titan_model.py`: a model with its optimizer, on the ranks of a replica group; `device_mesh.py` connects them
- `model_rules.py`: what would fail on a rank
- `upstream_trainer.py`: torchtitan's own trainer, which `launcher.train.torchtitan_trainer` uses
- `titan_metrics.py`: computes speed, memory and loss
"""

from torchtitan.config import JobConfig

from launcher.train.titan.config import build_tokenizer, convert_to_hf, count_parameters, load_config
from launcher.train.titan.titan_metrics import TitanMetrics
from launcher.train.titan.titan_model import TitanModel, build_semi_sync

__all__ = [
    "JobConfig",
    "TitanMetrics",
    "TitanModel",
    "build_semi_sync",
    "build_tokenizer",
    "convert_to_hf",
    "count_parameters",
    "load_config",
]
