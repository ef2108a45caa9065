"""A checkpoint interval can be a duration."""

import os
from functools import partial
from types import SimpleNamespace

import pytest

from launcher.checkpoints.on_disk import METADATA_FILE, list_checkpoints
from launcher.run.directory import RunDir
from launcher.train.step import save_timer
from launcher.train.step.save_timer import SaveTimer, read_last_save_time
from tests.support.real_groups import STEPS, run_groups
from tests.support.short_training import hashes_and_losses


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(save_timer, "time", SimpleNamespace(monotonic=lambda: clock.now, time=lambda: 5000 + clock.now))
    return clock


def start_timer(read_saved_at):
    timer = SaveTimer(60, read_saved_at)
    timer.poll()
    timer._inherited_start._thread.join(30)
    return timer


def test_groups_that_restart_more_often_than_the_interval_still_save(clock):
    saved_at = 5000 + clock.now
    due = []
    for _ in range(3):
        timer = start_timer(lambda: saved_at)
        clock.now += 25
        due.append(timer.poll())
    assert due == [False, False, True]

    timer.restart()
    clock.now += 59
    assert not timer.poll()
    clock.now += 1
    assert timer.poll()


def fail():
    raise OSError


@pytest.mark.parametrize("read_saved_at", [fail, lambda: 1e12], ids=["unreadable", "in the future"])
def test_timer_counts_from_its_start_without_a_usable_time_on_disk(clock, read_saved_at):
    timer = start_timer(read_saved_at)
    assert not timer.poll()
    clock.now += 60
    assert timer.poll()


def test_loading_or_pinning_a_checkpoint_does_not_count_as_a_save(tmp_path):
    run = RunDir(tmp_path)
    metadata = run.checkpoints / "step-5" / METADATA_FILE
    for file, written_at in (run.signature, 100), (metadata, 200):
        file.parent.mkdir(parents=True)
        file.touch()
        os.utime(file, (written_at, written_at))
        assert read_last_save_time(run) == written_at
    run.mark_saved(5)
    metadata.with_name(".needed").touch()
    assert read_last_save_time(run) == 200


@pytest.mark.torch
@pytest.mark.usefixtures("one_rank")
def test_saves_by_time_keep_the_permanent_steps_and_do_not_change_the_weights(trainer, tmp_path, monkeypatch):
    monkeypatch.setenv("TFT_KEEP_EVERY", "3")
    saved = {}
    for interval in "1h", "0.000001s":
        instance = trainer("--checkpoint.enable", f"--checkpoint.interval={interval}", name=interval)
        instance.run()
        saved[interval] = [step for step, _ in list_checkpoints(tmp_path / interval / "checkpoint")]
    assert saved["1h"] == [3, 4]
    assert saved["0.000001s"][0] < 3
    assert hashes_and_losses(tmp_path, "1h") == hashes_and_losses(tmp_path, "0.000001s") != {}


def expire_timer_of_last_group(rank, *, groups):
    def before_try(step):
        if step == 2 and (rank.group, rank.index) == (groups - 1, 0):
            rank.components.saves._timer._started_at -= 3600

    rank.train(before_try)
    return rank.components.saves.requested_step


@pytest.mark.release
def test_timer_of_one_rank_gives_all_groups_the_same_step(tmp_path):
    scenario = partial(expire_timer_of_last_group, groups=2)
    assert run_groups(tmp_path, scenario, "--checkpoint.interval=1h", min_quorum=2) == [[3, 3], [3, 3]]
    assert [step for step, _ in list_checkpoints(tmp_path / "checkpoint")] == [3, STEPS]
