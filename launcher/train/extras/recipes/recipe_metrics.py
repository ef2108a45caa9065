"""Training metrics computed by torchtitan 0.5."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Protocol

from torchtitan.observability.metrics import MetricsProcessor, TensorBoardLogger

from launcher.config.config_type import JobConfig
from launcher.train.extras.recipes.recipe_model import TitanModel
from launcher.train.metrics.metric_loggers import MetricLoggers
from launcher.train.runtime.recorder import Recorder


class Outlet(Protocol):
    def log(self, metrics: dict[str, float], step: int) -> None: ...

    def close(self) -> None: ...


class Outlets:
    """Passes each row of metrics to several loggers."""

    def __init__(self, loggers: Iterable[Outlet] = ()) -> None:
        self._loggers = list(loggers)

    def add_logger(self, logger: Outlet) -> None:
        self._loggers.append(logger)

    def log(self, metrics: dict[str, float], step: int) -> None:
        for logger in self._loggers:
            logger.log(metrics, step)

    def close(self) -> None:
        for logger in self._loggers:
            logger.close()


class Processor(MetricsProcessor):
    """Adds the part of torchtitan 0.2.2's interface that `MetricLoggers` uses."""

    num_flops_per_token: int

    def __init__(self, config: MetricsProcessor.Config, **options: object) -> None:
        super().__init__(config, **options)
        self.time_last_log = time.perf_counter()

    @property
    def logger(self) -> Outlets:
        return Outlets(self.loggers)

    @logger.setter
    def logger(self, outlets: Outlets) -> None:
        self.loggers = [outlets]

    @property
    def time_last_log(self) -> float:
        """The start of the throughput measurement. Setting it also restarts torchtitan's measurement."""
        return self._time_last_log

    @time_last_log.setter
    def time_last_log(self, now: float) -> None:
        self._time_last_log = now
        self.reset()

    def log(self, step: int, loss: float, max_loss: float, grad_norm: float, extra: dict[str, float]) -> None:
        flops = self.num_flops_per_token * self.ntokens_since_last_log
        self.log_async(step, loss, max_loss, grad_norm, extra, num_flops=flops)
        self.flush()
        self.time_last_log = time.perf_counter()

    def log_validation(self, loss: float, step: int, extra: dict[str, float] | None) -> None:
        super().log_validation(loss, step, extra)
        self.time_last_log = time.perf_counter()


class TitanMetrics(MetricLoggers):
    """Computes metrics with torchtitan 0.5 and logs them to the console, the event file, TensorBoard and W&B."""

    def __init__(self, config: JobConfig, model: TitanModel, recorder: Recorder) -> None:
        def build_processor(*loggers: TensorBoardLogger.Config) -> Processor:
            settings = MetricsProcessor.Config(
                loggers=list(loggers),
                log_freq=config.metrics.log_freq,
                disable_color_printing=config.metrics.disable_color_printing,
                save_tb_folder=config.metrics.save_tb_folder,
                save_for_all_ranks=config.metrics.save_for_all_ranks,
            )
            return Processor(
                settings,
                parallelism_context=model.dims,
                device_memory_monitor=model.engine.device_memory_monitor,
                dump_folder=config.job.dump_folder,
                ft_enable=config.fault_tolerance.enable,
                ft_replica_id=config.fault_tolerance.replica_id,
                has_quantization=model.engine.has_quantization,
            )

        def build_writer() -> Outlets:
            return build_processor(TensorBoardLogger.Config()).logger

        super().__init__(config, model, recorder, build_processor(), Outlets(), build_writer)
