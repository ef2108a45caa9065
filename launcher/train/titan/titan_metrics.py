"""Training metrics computed by torchtitan 0.2.2."""

from __future__ import annotations

import dataclasses
import functools
from types import SimpleNamespace

from torchtitan.components import metrics as titan_metrics
from torchtitan.components.metrics import DeviceMemStats, LoggerContainer, MetricsProcessor, _build_metric_logger
from torchtitan.tools.utils import device_type

from launcher.config.config_type import JobConfig
from launcher.train.metrics.metric_loggers import MetricLoggers
from launcher.train.runtime.recorder import Recorder
from launcher.train.titan.titan_model import TitanModel

if device_type == "cpu":
    # Works around: torchtitan 0.2.2 queries ``torch.cpu`` for memory statistics that exist only for GPUs.
    cpu_memory_monitor = SimpleNamespace(
        device_name="cpu", get_peak_stats=lambda: DeviceMemStats(0, 0, 0, 0, 0, 0), reset_peak_stats=lambda: None
    )
    titan_metrics.build_device_memory_monitor = lambda: cpu_memory_monitor


class TitanMetrics(MetricLoggers):
    """Computes metrics with torchtitan 0.2.2 and logs them to the console, the event file, TensorBoard and W&B."""

    def __init__(self, config: JobConfig, model: TitanModel, recorder: Recorder) -> None:
        processor = MetricsProcessor(_with_loggers(config, tensorboard=False), model.dims)
        writer = functools.partial(_build_metric_logger, _with_loggers(config, tensorboard=True), model.dims)
        super().__init__(config, model, recorder, processor, LoggerContainer(), writer)


def _with_loggers(config: JobConfig, *, tensorboard: bool) -> JobConfig:
    metrics = dataclasses.replace(config.metrics, enable_tensorboard=tensorboard, enable_wandb=False)
    return dataclasses.replace(config, metrics=metrics)
