"""Pruning keeps the checkpoint to roll back to, and one that an export is reading."""

import fcntl
import math
import random
import shutil
from unittest import mock

import pytest

from launcher.checkpoints import on_disk, retention
from launcher.common.errors import UsageError
from tests.support.data_files import write_checkpoint


def save(folder, step, losses):
    part = folder / f"step-{step}-0.part"
    write_checkpoint(part)
    retention.mark_if_good(part, step, losses)
    return part.rename(folder / f"step-{step}")


def prune(folder, keep=1, **options):
    for _, path in retention.removable_checkpoints(folder, keep, 0, **options):
        shutil.rmtree(path)
    return [step for step, _ in on_disk.list_checkpoints(folder)]


def train(folder, loss_at, steps, interval=100, keep=1):
    for step in range(interval, steps + 1, interval):
        save(folder, step, [(at, loss_at(at)) for at in range(max(1, step - 60), step + 1)])
        kept = prune(folder, keep)
    return kept


@pytest.mark.parametrize(
    ("loss_at", "kept"),
    [
        (lambda step: 9 - step / 200, [1000]),
        (lambda step: -step / 200, [1000]),
        (lambda step: 3 if step < 250 else 9, [200, 1000]),
        (lambda step: 3 if step < 299 else 9, [200, 1000]),
        (lambda step: 3 if step < 250 else math.nan, [200, 1000]),
        (lambda step: 3 + max(0, step - 300) / 2000, [400, 1000]),
        (lambda step: 9 if 250 < step < 800 else 3, [1000]),
    ],
    ids=["healthy", "negative", "jump", "jump just before a save", "NaN", "slow rise", "recovered"],
)
def test_last_checkpoint_near_the_best_loss_is_not_pruned(tmp_path, loss_at, kept):
    assert train(tmp_path, loss_at, 1000) == kept


@pytest.mark.parametrize("seed", range(5))
def test_noisy_plateau_keeps_no_additional_checkpoint(tmp_path, seed):
    rng = random.Random(seed)
    assert train(tmp_path, lambda step: rng.gauss(3, 0.09), 2000, keep=3) == [1800, 1900, 2000]


def test_few_losses_after_a_restart_can_earn_the_mark_but_set_no_record(tmp_path):
    train(tmp_path, lambda step: 3.0, 100)
    save(tmp_path, 102, [(101, 2.0), (102, 2.0)])
    assert prune(tmp_path) == [102]
    save(tmp_path, 200, [(step, 3.0) for step in range(150, 201)])
    assert prune(tmp_path) == [200]


def test_losses_from_before_a_heal_or_a_rollback_earn_no_mark(tmp_path):
    train(tmp_path, lambda step: 3.0, 100)
    save(tmp_path, 300, [(110, 3.0), (400, 3.0)])
    assert prune(tmp_path) == [100, 300]


def test_truncated_good_checkpoint_does_not_supersede_an_intact_one(tmp_path):
    train(tmp_path, lambda step: 3 if step < 250 else 9, 300, keep=3)
    (tmp_path / "step-200/__0_0.distcp").write_bytes(b"")
    assert prune(tmp_path) == [100, 300]


def test_empty_mark_does_not_lose_the_best_level(tmp_path):
    train(tmp_path, lambda step: 3.0, 200, keep=2)
    (tmp_path / "step-200" / retention.BEST_LOSS_FILE).write_text("")
    save(tmp_path, 300, [(300, 9.0)])
    assert prune(tmp_path) == [200, 300]


def test_space_for_four_checkpoints_suffices_while_the_loss_is_high(tmp_path):
    assert train(tmp_path, lambda step: 3 if step < 150 else 9, 600, keep=3) == [100, 400, 500, 600]
    assert prune(tmp_path, keep=3, unsaved_step=700) == [100, 500, 600]


def test_checkpoint_that_a_released_version_held_is_kept(tmp_path):
    for step in 10, 20, 30:
        save(tmp_path, step, [])
    (tmp_path / "step-10/.held").touch()
    assert prune(tmp_path) == [10, 30]


@pytest.mark.parametrize("has_flock", [True, False])
def test_checkpoint_is_kept_until_its_last_reader_has_finished(tmp_path, monkeypatch, has_flock):
    if not has_flock:
        monkeypatch.setattr(fcntl, "flock", mock.Mock(side_effect=OSError("not supported")))
    exported = save(tmp_path, 10, [])
    save(tmp_path, 20, [])
    with retention.keep_while_reading(exported):
        with retention.keep_while_reading(exported):
            assert prune(tmp_path) == [10, 20]
        assert prune(tmp_path) == [10, 20]
    assert prune(tmp_path) == [20]
    with pytest.raises(UsageError, match="has just been deleted"), retention.keep_while_reading(exported):
        pass
