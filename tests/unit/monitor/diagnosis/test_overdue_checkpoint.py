"""An overdue checkpoint is reported whatever its cause, and a slow save is not."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from launcher.checkpoints.on_disk import saves_in_progress
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.overdue_checkpoint import overdue_step
from launcher.monitor.exporters.alerts import collect_alerts
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import add_commits, add_event, training_state, with_manifest


def saving_state(**fields: object) -> RunState:
    return with_manifest(training_state(), **{"saves": True, "save_every": 100, **fields})


def train_to(state: RunState, step: int, seconds: float = 40.0, **status: object) -> Snapshot:
    while state.to_training_step(state.step) < step:
        add_commits(state, state.last_event + seconds, state.step, 0, 1)
    return Snapshot(state=state, now=state.last_event, slurm=ClusterStatus(**status))


def test_alert_starts_two_intervals_after_the_missed_checkpoint_and_ends_with_a_save() -> None:
    state = saving_state()
    add_event(state, train_to(state, 100).now, "checkpoint", 0, step=100)
    assert overdue_step(train_to(state, 400)) is None
    snapshot = train_to(state, 401)
    assert overdue_step(snapshot) == 200
    assert "checkpoint_overdue" in [alert.kind for alert in collect_alerts(state, diagnose(snapshot))]
    assert overdue_step(train_to(state, 402, checkpoint_steps=[400])) is None, "the saver's events may be missing"


@pytest.mark.parametrize("fields", [{"saves": False}, {"save_every": 0}, {"initial_step": 350}])
def test_no_checkpoint_is_expected_without_a_schedule_or_before_a_resume(fields: dict[str, object]) -> None:
    assert overdue_step(train_to(saving_state(**fields), 500)) is None


def test_slow_save_is_not_reported_while_it_runs_or_after_it_completes() -> None:
    state = saving_state()
    assert overdue_step(train_to(state, 650, saving_steps=[100])) is None
    add_event(state, state.last_event, "checkpoint", 0, step=100)
    assert overdue_step(train_to(state, 690)) is None
    assert overdue_step(train_to(state, 1200, saving_steps=[700])) is None


def test_saves_that_start_but_never_complete_are_reported() -> None:
    assert overdue_step(train_to(saving_state(), 410, saving_steps=[400])) == 100


def test_fast_run_gets_time_for_its_save_to_become_visible() -> None:
    state = saving_state(save_every=10, initial_step=20)
    assert overdue_step(train_to(state, 300, seconds=0.1)) is None
    assert overdue_step(train_to(state, 400, seconds=0.1)) == 30


@pytest.mark.parametrize(("save_every", "sync_every"), [(1, 1), (10, 100), (100, 30), (100, 100), (7, 5)])
def test_run_that_saves_at_its_syncs_is_reported_only_after_it_stops_saving(save_every: int, sync_every: int) -> None:
    state = saving_state(save_every=save_every, sync_every=sync_every)
    first = state.to_training_step(state.step)
    add_event(state, state.last_event, "checkpoint", 0, step=first)
    for step in range(first + sync_every, first + 30 * sync_every, sync_every):
        assert overdue_step(train_to(state, step)) is None
        if step // save_every > (step - sync_every) // save_every:
            add_event(state, state.last_event, "checkpoint", 0, step=step)
    assert overdue_step(train_to(state, step + 5 * max(save_every, sync_every)))


def test_save_is_in_progress_only_while_one_of_its_files_changes(tmp_path: Path) -> None:
    shard = tmp_path / "step-100-0.part" / "__0_0.distcp"
    shard.parent.mkdir()
    shard.touch()
    os.utime(shard.parent, (0, 0))
    assert saves_in_progress(tmp_path) == [100]
    os.utime(shard, (0, 0))
    assert saves_in_progress(tmp_path) == []


def test_interval_that_is_a_duration_is_overdue_after_three_of_them() -> None:
    state = saving_state(save_every=0, save_seconds=4000.0)
    add_event(state, train_to(state, 100).now, "checkpoint", 0, step=100)
    assert overdue_step(train_to(state, 390)) is None
    assert overdue_step(train_to(state, 410)) == 200
    add_event(state, state.last_event, "checkpoint", 0, step=410)
    assert overdue_step(train_to(state, 500)) is None
