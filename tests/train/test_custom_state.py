"""State that a user's code adds during training survives restarts and heals, or stops the run after a save."""

import time
from unittest.mock import patch

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.train.gradients.weight_hash import weight_hash
from tests.support.real_groups import run_groups
from tests.support.short_training import METHOD_FLAGS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]
MODULE = "--experimental.custom_import=tests.support.edited_models"
SYNCS = "--fault_tolerance.group_size=2", "--fault_tolerance.sync_steps=2"


@pytest.mark.usefixtures("one_rank")
def test_restart_restores_a_late_tensor(trainer):
    flags = MODULE, "--model.name=late_ema", "--checkpoint.enable", "--lr_scheduler.total_steps=6"
    trainer(*flags).run()
    restarted = trainer(*flags, "--training.steps=6")
    undisturbed = trainer(*flags, "--training.steps=6", name="undisturbed")
    assert restarted.completed_steps == 4
    restarted.run()
    undisturbed.run()
    assert "norm.weight.ema" in restarted.model.state_names()
    assert weight_hash(restarted.model.named_state(0, 0).values()) == weight_hash(
        undisturbed.model.named_state(0, 0).values()
    )


def join_after_the_late_tensor_has_appeared(rank):
    has_late_tensor = rank.folder / "has-late-tensor"

    def before_try(step):
        if step >= 4 and rank.membership.manager.num_participants() == 1:
            has_late_tensor.touch()
            time.sleep(0.5)

    if rank.group == 1:
        eventually(has_late_tensor.exists, 60, "the first group has trained alone")
    rank.train(before_try)
    return rank.membership.manager.num_participants(), rank.state_hash()


def test_sharded_group_heals_a_late_tensor(tmp_path):
    flags = MODULE, "--model.name=late_ema", "--training.steps=30"
    source, joiner = run_groups(tmp_path, join_after_the_late_tensor_has_appeared, *flags, start_wait=0)
    assert joiner == source
    assert [groups for groups, _ in source] == [2, 2]


def train_until_error(rank):
    with pytest.raises(RankExit) as error:
        rank.train()
    return error.value.exit_info.cause, str(error.value)


@pytest.mark.parametrize(
    ("name", "method", "problem", "saved_step"),
    [
        ("late_rows", "hsdp", "adds state['rows'] after its first step, with another sharding", 3),
        pytest.param("late_rank", "hsdp", "rank differs between ranks", 3, marks=pytest.mark.release),
        pytest.param("late_rows", "diloco", "adds state['rows']", 2, marks=pytest.mark.release),
    ],
)
def test_late_tensor_that_cannot_be_restored_stops_all_ranks_after_a_save(tmp_path, name, method, problem, saved_step):
    flags = MODULE, f"--model.name={name}", *METHOD_FLAGS[method], *SYNCS
    for ranks in run_groups(tmp_path, train_until_error, *flags, min_quorum=2):
        for cause, message in ranks:
            assert cause is Cause.MISMATCH
            assert problem in message
    assert [step for step, _ in list_checkpoints(tmp_path / "checkpoint")] == [saved_step]


@pytest.mark.usefixtures("one_rank")
def test_buffer_that_the_forward_pass_updates_stops_only_a_new_run(trainer, tmp_path):
    flags = MODULE, "--model.name=counting", "--checkpoint.enable"
    with pytest.raises(RankExit, match="the forward pass updates the buffer passes"):
        trainer(*flags)
    trainer(MODULE, "--model.name=caching", name="cache")

    with patch("launcher.train.components.is_resume_or_replay", return_value=True):  # Version 1.15 had no check.
        trainer(*flags).run()
    assert trainer(*flags).completed_steps == 4
    resume = (
        f"--checkpoint.initial_load_path={tmp_path}/run/checkpoint/step-4",
        "--checkpoint.no_initial_load_model_only",
    )
    assert trainer(*flags, *resume, name="resume").completed_steps == 4
