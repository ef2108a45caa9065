"""Where the figures of a training go."""

from __future__ import annotations

import errno
import threading
from pathlib import Path
from typing import Any

import pytest

from launcher.train.recorder import Recorder
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank")]
FIGURES = {"loss": 5.0}


@pytest.fixture
def metrics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Makes the metrics of a rank. W&B only notes what it gets."""
    from torchtitan.distributed import ParallelDims

    from launcher.train import titan

    class Wandb:
        def __init__(self, echo: object, folder: str, config: dict[str, Any]) -> None:
            self.config, self.rows = config, list[int]()

        def log(self, metrics: object, step: int) -> None:
            self.rows.append(step)

    monkeypatch.setattr("launcher.train.metric_loggers.WandbRun", Wandb)
    dims = ParallelDims(dp_replicate=1, dp_shard=1, cp=1, tp=1, pp=1, ep=1, etp=1, world_size=1)

    def make(*flags: str, rank: int = 0) -> Any:
        place = [f"--job.config_file={REPOSITORY / 'configs/debug-cpu.toml'}", f"--job.dump_folder={tmp_path}"]
        model: Any = type("Model", (), {"dims": dims, "flops_per_token": 1})
        recorder = Recorder(None, replica=0, rank=rank, attempt=1)
        return titan.TitanMetrics(titan.load_config([*place, *flags]), model, recorder)._processor.logger

    return make


def events(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("events.out.*") if b"loss" in path.read_bytes()]


def test_tensorboard_goes_on_with_wandb(metrics: Any, tmp_path: Path) -> None:
    logger = metrics("--metrics.enable_tensorboard", "--metrics.enable_wandb")
    for step in range(5):
        logger.log(FIGURES, step)
    board, wandb = logger._loggers
    board.close()
    assert wandb.rows == [*range(5)]
    assert wandb.config["metrics"]["enable_wandb"] is True
    assert len(events(tmp_path)) == 1


def test_all_ranks_log_if_they_are_asked_to(metrics: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    import os

    monkeypatch.setenv("WANDB_RUN_ID", "run")
    assert not metrics("--metrics.enable_wandb", rank=3)._loggers
    assert len(metrics("--metrics.enable_wandb", "--metrics.save_for_all_ranks", rank=3)._loggers) == 1
    assert os.environ["WANDB_RUN_ID"] == "run-rank-3"


def test_a_full_disk_costs_figures_and_not_the_training(metrics: Any, tmp_path: Path) -> None:
    (board,) = metrics("--metrics.enable_tensorboard")._loggers

    class Full:
        def log(self, metrics: object, step: int) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    board._writer = Full()
    board.log(FIGURES, 1)
    board.log(FIGURES, 2)
    board.close()
    assert events(tmp_path)


def test_a_disk_that_hangs_costs_no_time(metrics: Any) -> None:
    (board,) = metrics("--metrics.enable_tensorboard")._loggers
    hangs = threading.Event()
    written: list[int] = []

    class Slow:
        def log(self, metrics: object, step: int) -> None:
            assert hangs.wait(60)
            written.append(step)

        def close(self) -> None: ...

    board._writer = Slow()
    for step in range(100):
        board.log(FIGURES, step)
    assert not written
    hangs.set()
    board.close()
    assert written == [*range(100)]


def test_the_configuration_is_printed_and_saved(
    metrics: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    metrics("--job.print_config", "--job.save_config_file=all/mine.json", "--job.description=mine")
    assert '"seq_len": 128' in (tmp_path / "all/mine.json").read_text()
    said = capfd.readouterr().out
    assert "Starting job: mine" in said
    assert "Running with configs" in said
