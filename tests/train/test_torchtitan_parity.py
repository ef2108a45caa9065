"""The built-in trainer computes the steps of torchtitan's own trainer, and resumes its checkpoints."""

import gc

import pytest

from launcher.checkpoints.on_disk import is_torchtitan_checkpoint
from tests.support.short_training import STEPS, hashes_and_losses

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]


@pytest.fixture
def upstream(trainer):
    """Provide a function that creates torchtitan's trainer with the flags and samples of a built-in one."""
    from launcher.train.runtime.import_patches import skip_compile_on_cpu, stub_unused_packages

    with stub_unused_packages(), skip_compile_on_cpu("cpu"):
        from tests.support.upstream_trainer import UpstreamTrainer

    yield lambda *flags: UpstreamTrainer(trainer(*flags, name="upstream"))
    gc.enable()  # torchtitan disables automatic garbage collection.


def train_and_read_losses(instance, folder):
    instance.run()
    return [loss for _, loss in hashes_and_losses(folder).values()]


@pytest.mark.parametrize("model", ["--model.sizes.no_tied_embeddings", "--model.sizes.tied_embeddings"])
def test_built_in_trainer_gives_the_losses_of_torchtitans_step(trainer, upstream, tmp_path, model):
    titan = upstream(model)
    expected = [titan.train_next_step() for _ in range(STEPS)]

    assert train_and_read_losses(trainer(model), tmp_path) == pytest.approx(expected, abs=1e-5)


def test_checkpoint_of_torchtitan_resumes_with_its_optimizer_state(trainer, upstream, tmp_path):
    from torchtitan.components.checkpoint import CheckpointManager
    from torchtitan.config.job_config import Checkpoint

    titan = upstream()
    for _ in range(2):
        titan.train_next_step()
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
    checkpoint = tmp_path / "titan" / "checkpoint" / "step-2"
    assert is_torchtitan_checkpoint(checkpoint)
    expected = [titan.train_next_step() for _ in range(STEPS - 2)]

    resumed = trainer(f"--checkpoint.initial_load_path={checkpoint}", "--checkpoint.no_initial_load_model_only")
    assert resumed.completed_steps == 2
    assert train_and_read_losses(resumed, tmp_path) == pytest.approx(expected, abs=1e-5)
