"""torchtitan's own trainer, on CPU with one rank."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from launcher.checkpoints.on_disk import is_torchtitan_checkpoint
from tests.support.short_training import STEPS, hashes_and_losses

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]


@pytest.fixture
def own(trainer: Callable[..., Any]) -> Callable[..., Any]:
    """Makes trainers of short runs whose steps torchtitan's own trainer computes."""
    from launcher.train.trainer import skip_compile_on_cpu, stub_unused_packages

    with stub_unused_packages(), skip_compile_on_cpu():
        from launcher.train.torchtitan_trainer import TorchtitanTrainer

    return lambda *flags, **more: trainer(*flags, kind=TorchtitanTrainer, **more)


@pytest.mark.parametrize("model", ["--model.sizes.no_tied_embeddings", "--model.sizes.tied_embeddings"])
def test_both_trainers_learn_the_same_and_continue_from_each_others_checkpoints(
    trainer: Callable[..., Any], own: Callable[..., Any], tmp_path: Path, model: str
) -> None:
    saves = ("--checkpoint.enable", "--checkpoint.interval=2", model)
    trainer(*saves).run()
    own(*saves, name="own").run()
    losses = [[loss for _, loss in hashes_and_losses(tmp_path, name).values()] for name in ("run", "own")]
    assert losses[1] == pytest.approx(losses[0], abs=1e-5)

    for make, saver in (own, "run"), (trainer, "own"):
        load = f"--checkpoint.initial_load_path={tmp_path / saver}/checkpoint/step-2"
        following = make(load, "--checkpoint.no_initial_load_model_only", model, name=f"after {saver}")
        assert following._manager.current_step() == 2
        following.run()
        after = [loss for _, loss in hashes_and_losses(tmp_path, f"after {saver}").values()]
        assert after == pytest.approx(losses[0][2:], abs=1e-5)
        assert len(after) == STEPS - 2


def test_a_step_that_fails_is_repeated(own: Callable[..., Any], tmp_path: Path) -> None:
    own(name="usual").run()
    made = own("--training.gc_freq=2")
    reasons: list[str] = []
    made._model._trainer.gc_handler.collect = reasons.append
    manager = made._manager
    counts, failures = manager.should_commit, [1, 3]

    def should_commit() -> bool:
        if failures and manager.current_step() == failures[0]:
            failures.pop(0)
            manager.report_error(ConnectionError())
        return counts()

    manager.should_commit = should_commit
    made.run()
    assert not failures
    assert hashes_and_losses(tmp_path) == hashes_and_losses(tmp_path, "usual")
    assert reasons, "torchtitan has switched off Python's own garbage collection"


@pytest.fixture
def saved(own: Callable[..., Any], tmp_path: Path) -> Path:
    """A checkpoint as torchtitan saves it without this kit, after two steps."""
    from torchtitan.components.checkpoint import CheckpointManager
    from torchtitan.config.job_config import Checkpoint

    made = own("--training.steps=2", "--lr_scheduler.total_steps=4", name="saved")
    made.run()
    titan = made._model._trainer
    titan.step = 2
    manager = CheckpointManager(
        dataloader=None,
        model_parts=titan.model_parts,
        optimizers=titan.optimizers,
        lr_schedulers=titan.lr_schedulers,
        states={"train_state": titan},
        checkpoint_config=Checkpoint(enable=True, interval=1, keep_latest_k=0),
        sd_adapter=None,
        base_folder=str(tmp_path / "titan"),
    )
    manager.save(2)
    return tmp_path / "titan" / "checkpoint" / "step-2"


@pytest.mark.parametrize("kit", [True, False])
def test_a_training_of_torchtitan_goes_on_with_its_optimizer(
    trainer: Callable[..., Any], own: Callable[..., Any], saved: Path, tmp_path: Path, kit: bool
) -> None:
    assert is_torchtitan_checkpoint(saved)
    own(name="whole").run()
    load = f"--checkpoint.initial_load_path={saved}"
    following = (trainer if kit else own)(load, "--checkpoint.no_initial_load_model_only")
    assert following._manager.current_step() == 2
    following.run()
    losses = [[loss for _, loss in hashes_and_losses(tmp_path, name).values()] for name in ("run", "whole")]
    assert losses[0] == pytest.approx(losses[1][2:], abs=1e-5)
