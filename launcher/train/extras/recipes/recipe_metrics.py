"""Training metrics. The kit computes them, because torchtitan's processor changes with every release."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Any

from torchtitan.observability.metrics import TensorBoardLogger
from torchtitan.tools.utils import get_peak_flops

from launcher.config.config_type import JobConfig
from launcher.train.extras.recipes.recipe_model import TitanModel
from launcher.train.metrics.metric_loggers import MetricLoggers
from launcher.train.runtime.recorder import Recorder

logger = logging.getLogger()


class Outlets(list[Any]):
    """The loggers that receive each row of metrics."""

    add_logger = list.append

    def log(self, metrics: Mapping[str, float], step: int) -> None:
        for outlet in self:
            outlet.log(dict(metrics), step)


class Processor:
    """Turns token counts and times into rates, and logs them under torchtitan's names."""

    num_flops_per_token: int
    logger: Outlets

    def __init__(self, config: JobConfig, model: TitanModel) -> None:
        self._interval = config.metrics.log_freq
        self._memory = model.engine.device_memory_monitor
        self._ranks_per_sample = model.dims.non_data_parallel_size
        self.gpu_peak_flops = get_peak_flops(self._memory.device_name) or float("inf")
        self.ntokens_since_last_log = 0
        self.data_loading_times: list[float] = []
        self.time_last_log = time.perf_counter()

    def should_log(self, step: int) -> bool:
        return step == 1 or step % self._interval == 0

    def log(self, step: int, loss: float, max_loss: float, grad_norm: float, extra: Mapping[str, float]) -> None:
        memory = self._memory.get_peak_stats()
        rate = self._take_rate()
        flops = rate * self.num_flops_per_token
        mfu = 100 * flops / self.gpu_peak_flops
        losses = {"loss_metrics/global_avg_loss": loss, "loss_metrics/global_max_loss": max_loss}
        speed = {"throughput(tps)": rate, "tflops": flops / 1e12, "mfu(%)": mfu}
        usage = {"memory/max_reserved(GiB)": memory.max_reserved_gib}
        self.logger.log({**losses, "grad_norm": grad_norm, **speed, **usage, **extra}, step)
        logger.info(
            f"step: {step:2}  loss: {loss:8.5f}  grad_norm: {grad_norm:7.4f}  "
            f"memory: {memory.max_reserved_gib:5.2f}GiB({memory.max_reserved_pct:.2f}%)  "
            f"tps: {round(rate):,}  tflops: {flops / 1e12:,.2f}  mfu: {mfu:.2f}%"
        )

    def log_validation(self, loss: float, step: int, extra: Mapping[str, float] | None) -> None:
        rate = self._take_rate()
        self.logger.log({"validation_metrics/loss": loss, **(extra or {})}, step)
        logger.info(f"validate step: {step:2}  loss: {loss:7.4f}  tps: {round(rate):,}")

    def _take_rate(self) -> float:
        now = time.perf_counter()
        rate = self.ntokens_since_last_log / (now - self.time_last_log) / self._ranks_per_sample
        self.ntokens_since_last_log, self.time_last_log = 0, now
        self.data_loading_times.clear()
        self._memory.reset_peak_stats()
        return rate

    def close(self) -> None:
        for outlet in self.logger:
            outlet.close()


class TitanMetrics(MetricLoggers):
    """Logs metrics to the console, the event file, TensorBoard and W&B."""

    def __init__(self, config: JobConfig, model: TitanModel, recorder: Recorder) -> None:
        def writer() -> Any:
            return TensorBoardLogger.Config().build(log_dir=f"{config.job.dump_folder}/{config.metrics.save_tb_folder}")

        super().__init__(config, model, recorder, Processor(config, model), Outlets(), writer)
