"""Figures of a training, and where they go. torchtitan computes them: its own objects for that come from who builds the
model."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import statistics
import threading
import time
from collections.abc import Callable, Mapping
from queue import SimpleQueue
from typing import Any

from launcher.train.appender import FLUSH_TIMEOUT_SECONDS
from launcher.train.recorder import Recorder
from launcher.train.replica_model import ReplicaModel
from launcher.train.step_timer import StepTiming
from launcher.wandb_run import WandbRun, run_identity_env

logger = logging.getLogger()


class MetricLoggers:
    """The figures of one rank (tokens a second, memory, MFU), and the run's loss."""

    def __init__(
        self,
        config: Any,
        model: ReplicaModel,
        recorder: Recorder,
        processor: Any,
        outlets: Any,
        writer: Callable[[], Any],
    ) -> None:
        """
        Args:
            processor: torchtitan's, which computes and logs them.
            outlets: where they go; this adds some.
            writer: makes torchtitan's writer for TensorBoard.
        """
        _log_job_config(config, recorder)
        self._recorder = recorder
        self._model = model
        self._tokens_per_micro_batch = config.training.local_batch_size * config.training.seq_len
        """Of a micro-batch, on this rank."""

        self._processor = processor
        self._processor.num_flops_per_token = model.flops_per_token
        self._processor.logger = outlets
        if config.metrics.enable_tensorboard:
            outlets.add_logger(AsyncTensorBoardLogger(writer))
        if config.metrics.enable_wandb and (recorder.rank == 0 or config.metrics.save_for_all_ranks):
            outlets.add_logger(_create_wandb_run(config, recorder.rank))

        self._compute_seconds: list[float] = []
        """Seconds that a micro-batch has taken this rank, in each step since the last log."""

    def log(self, step: int, loss: float, norm: float, rate: float, groups: int, measured: StepTiming) -> None:
        """A step is committed."""
        figures = self._processor
        figures.ntokens_since_last_log += measured.micro_batches * self._tokens_per_micro_batch
        figures.data_loading_times.append(measured.seconds["read"])
        if measured.micro_batches:
            self._compute_seconds.append(measured.seconds_per_micro_batch)
        if not figures.should_log(step):
            return
        seconds = time.perf_counter() - figures.time_last_log
        together = self._model.dims.non_data_parallel_size  # ranks that compute the same tokens
        tokens_per_second = figures.ntokens_since_last_log / seconds / together

        busy = round(statistics.mean(self._compute_seconds), 6) if self._compute_seconds else None
        self._compute_seconds.clear()
        figures.log(step, loss, loss, norm, {"lr": rate, "replica_groups": groups})

        if self._recorder.rank == 0:
            self._recorder.record(
                "metrics",
                step=step,
                loss=loss,
                grad_norm=norm,
                lr=rate,
                participants=groups,
                tokens_per_second=round(tokens_per_second, 1),
                busy_seconds=busy,
                mfu=self._mfu(tokens_per_second),
            )

    def reset_throughput(self) -> None:
        """A quorum begins. What the groups have waited for it says nothing of their speed."""
        self._processor.ntokens_since_last_log = 0
        self._processor.time_last_log = time.perf_counter()

    def _mfu(self, tokens_per_second: float) -> float | None:
        """Part of this GPU's speed that the model uses, in percent."""
        if self._model.device.type == "cpu":
            return None
        figures = self._processor
        return round(100 * figures.num_flops_per_token * tokens_per_second / figures.gpu_peak_flops, 2)

    def log_validation(self, step: int, losses: Mapping[str, float], tokens: int) -> None:
        """Log the loss of each validation set. ``tokens`` is how many this rank has read for them."""
        self._processor.ntokens_since_last_log += tokens
        several = {f"validation_metrics/loss ({name})": loss for name, loss in losses.items()}
        self._processor.log_validation(next(iter(losses.values())), step, several if len(losses) > 1 else None)

    def close(self) -> None:
        self._processor.close()


class AsyncTensorBoardLogger:
    """Figures for TensorBoard. A thread writes them, because its files are on the shared disk.

    Works around: the writer of TensorBoard 2.22 raises in the training loop when its disk is full, and writes nothing
    afterwards. Here it begins anew when there is room.
    """

    def __init__(self, build: Callable[[], Any]) -> None:
        self._build_writer = build
        self._writer: Any = self._build_writer()
        self._rows = SimpleQueue[tuple[dict[str, Any], int] | None]()
        self._thread = threading.Thread(target=self._writer_loop, name="tensorboard", daemon=True)
        self._thread.start()

    def log(self, metrics: dict[str, Any], step: int) -> None:
        self._rows.put((metrics, step))

    def close(self) -> None:
        """Wait until all is written, but not for ever."""
        self._rows.put(None)
        self._thread.join(FLUSH_TIMEOUT_SECONDS)

    def _writer_loop(self) -> None:
        while row := self._rows.get():
            try:
                self._writer = self._writer or self._build_writer()
                self._writer.log(*row)
            except OSError as error:
                self._writer = None
                logger.warning(f"TensorBoard gets no figures of step {row[1]}: {error}")

        with contextlib.suppress(OSError):
            if self._writer is not None:
                self._writer.close()


def _create_wandb_run(config: Any, rank: int) -> WandbRun:
    """A run in W&B of this rank. Its environment has the name of that of rank 0."""
    os.environ |= run_identity_env(os.environ, "rank", rank)
    return WandbRun(logger.warning, config.job.dump_folder, config=config.to_dict())


def _log_job_config(config: Any, recorder: Recorder) -> None:
    """Log what is trained, as `job.description`, `job.print_config` and `job.save_config_file` say."""
    logger.info(f"Starting job: {config.job.description}")
    if recorder.replica:  # only one node writes the file
        config = dataclasses.replace(config, job=dataclasses.replace(config.job, save_config_file=None))
    try:
        config.maybe_log()
    except OSError as error:
        logger.warning(f"job.save_config_file was not written: {error}")
