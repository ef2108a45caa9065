"""What the trainer requires of a torchtitan version. `launcher.train.trainer.load_torchtitan` selects the adapter."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

import torch

from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.config_type import JobConfig
from launcher.train.metrics.metric_loggers import MetricLoggers
from launcher.train.models.replica_model import ReplicaModel
from launcher.train.runtime.recorder import Recorder

Model = TypeVar("Model", bound=ReplicaModel)


@dataclass(frozen=True)
class TitanAdapter(Generic[Model]):
    """The functions of one torchtitan version, whose metrics accept only its own type of model."""

    load_config: Callable[[Sequence[str]], JobConfig]
    build_model: Callable[[JobConfig, int, RankSettings], Model]
    build_metrics: Callable[[JobConfig, Model, Recorder], MetricLoggers]
    build_tokenizer: Callable[[JobConfig], Any]
    count_parameters: Callable[[JobConfig], int]
    convert_to_hf: Callable[[JobConfig, Path], tuple[dict[str, torch.Tensor], dict[str, Any]]]
