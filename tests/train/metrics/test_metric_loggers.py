"""Tests of the TensorBoard and W&B loggers for training metrics."""

from __future__ import annotations

import errno
import threading
from pathlib import Path
from typing import Any

import pytest

from launcher.train.runtime.recorder import Recorder
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank")]
METRICS = {"loss": 5.0}


@pytest.fixture
def make_logger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provide a function that creates a rank's metric logger, with a fake W&B run."""
    from torchtitan.distributed import ParallelDims

    from launcher.train import titan

    class Wandb:
        def __init__(self, echo: object, folder: str, config: dict[str, Any]) -> None:
            self.config, self.rows = config, list[int]()

        def log(self, metrics: object, step: int) -> None:
            self.rows.append(step)

    monkeypatch.setattr("launcher.train.metrics.metric_loggers.WandbRun", Wandb)
    dims = ParallelDims(dp_replicate=1, dp_shard=1, cp=1, tp=1, pp=1, ep=1, etp=1, world_size=1)

    def make(*flags: str, rank: int = 0) -> Any:
        base_flags = [f"--job.config_file={REPOSITORY / 'configs/debug-cpu.toml'}", f"--job.dump_folder={tmp_path}"]
        model: Any = type("Model", (), {"dims": dims, "flops_per_token": 1})
        recorder = Recorder(None, replica=0, rank=rank, attempt=1)
        return titan.TitanMetrics(titan.load_config([*base_flags, *flags]), model, recorder)._processor.logger

    return make


def tensorboard_files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("events.out.*") if b"loss" in path.read_bytes()]


def test_metrics_go_to_both_tensorboard_and_wandb(make_logger: Any, tmp_path: Path) -> None:
    logger = make_logger("--metrics.enable_tensorboard", "--metrics.enable_wandb")
    for step in range(5):
        logger.log(METRICS, step)
    board, wandb = logger._loggers
    board.close()
    assert wandb.rows == [*range(5)]
    assert wandb.config["metrics"]["enable_wandb"] is True
    assert len(tensorboard_files(tmp_path)) == 1


def test_non_logging_rank_logs_metrics_only_with_save_for_all_ranks(
    make_logger: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    import os

    monkeypatch.setenv("WANDB_RUN_ID", "run")
    assert not make_logger("--metrics.enable_wandb", rank=3)._loggers
    assert len(make_logger("--metrics.enable_wandb", "--metrics.save_for_all_ranks", rank=3)._loggers) == 1
    assert os.environ["WANDB_RUN_ID"] == "run-rank-3"


def test_tensorboard_logger_survives_full_disk(make_logger: Any, tmp_path: Path) -> None:
    (board,) = make_logger("--metrics.enable_tensorboard")._loggers

    class Full:
        def log(self, metrics: object, step: int) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    board._writer = Full()
    board.log(METRICS, 1)
    board.log(METRICS, 2)
    board.close()
    assert tensorboard_files(tmp_path)


def test_tensorboard_logger_does_not_block_on_hanging_disk(make_logger: Any) -> None:
    (board,) = make_logger("--metrics.enable_tensorboard")._loggers
    unblocked = threading.Event()
    written: list[int] = []

    class Slow:
        def log(self, metrics: object, step: int) -> None:
            assert unblocked.wait(60)
            written.append(step)

        def close(self) -> None: ...

    board._writer = Slow()
    for step in range(100):
        board.log(METRICS, step)
    assert not written
    unblocked.set()
    board.close()
    assert written == [*range(100)]


def test_print_config_and_save_config_file_flags_print_and_save_job_config(
    make_logger: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    make_logger("--job.print_config", "--job.save_config_file=all/mine.json", "--job.description=mine")
    assert '"seq_len": 128' in (tmp_path / "all/mine.json").read_text()
    output = capfd.readouterr().out
    assert "Starting job: mine" in output
    assert "Running with configs" in output


def test_log_omits_secret_in_job_description(make_logger: Any, capfd: pytest.CaptureFixture[str]) -> None:
    make_logger("--job.description=data from https://me:not-a-real-one@example.invalid/x")
    output = capfd.readouterr().out
    assert "Starting job: data from https://me:" in output
    assert "not-a-real-one" not in output
