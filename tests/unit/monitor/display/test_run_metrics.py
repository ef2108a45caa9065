"""Tests of the training metrics on the screen, in JSON and in the exporters."""

from __future__ import annotations

import json
import math
import re

import pytest

from launcher.monitor.display import run_metrics
from launcher.monitor.display.run_metrics import exported_metrics, run_to_json
from launcher.monitor.display.screen import render_plain_text
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from tests.support.events import add_commits, add_event, training_state, with_manifest
from tests.support.monitor_states import state_with_data


def state_with_metrics() -> RunState:
    state = state_with_data()
    for replica in 0, 1:
        add_event(state, 110.0, "metrics", replica, step=20, loss=2.5, tokens_per_second=100.0, mfu=40.0 + replica)
        add_event(state, 110.0, "validation", replica, step=20, dataset="web", loss=2.25)
    return state


def test_training_metrics_report_progress_speed_and_time_left() -> None:
    assert run_metrics.training_metrics(state_with_metrics()) == {
        "loss": 2.5,
        "validation": [{"dataset": "web", "step": 20, "loss": 2.25}],
        "tokens": 20_000,
        "planned_tokens": None,
        "epochs": {"c4": 0.0, "mine": 1.0},
        "tokens_per_second": 2000.0,
        "steps_per_second": 2.0,
        "mfu": 40.5,
        "step_seconds": None,
        "seconds_left": 490.0,
    }


def test_exported_speed_of_stalled_run_is_zero() -> None:
    """A low-speed alert must fire. The steps of this state were committed long before the current time."""
    state = state_with_metrics()
    assert run_metrics.exported_metrics(state, [])["tokens_per_second"] == 0.0
    assert "seconds_left" not in run_metrics.exported_metrics(state, [])
    assert not Snapshot(state=state, now=111.0).is_halted


def test_token_count_of_run_with_sync_every_includes_local_steps_but_not_initial_sync() -> None:
    state = with_manifest(state_with_data(), sync_every=10)
    assert run_metrics.training_metrics(state)["tokens"] == 190_000


def test_status_line_shows_speed_time_left_validation_and_epochs() -> None:
    _, _, line, *_ = render_plain_text(Snapshot(state=state_with_metrics(), now=111.0), [])
    assert line == (
        "2,000 tokens/s (100% of the normal 2,000 tokens/s)  8 min 10 s left  validation loss 2.2500 (web, step 20)  "
        "20,000 tokens  0.00 epochs of c4  1.00 epochs of mine  MFU 40.5%"
    )


def test_status_shows_speed_in_steps_if_tokens_per_step_is_unknown() -> None:
    """The number of tokens per step is unknown for a script."""
    for seconds, expected in (0.25, "4 steps/s"), (2.0, "2 s/step"):
        state = with_manifest(training_state(1, seconds), tokens_per_step=0)
        assert expected in render_plain_text(Snapshot(state=state, now=state.last_event), [])[2]


def test_time_left_is_based_on_recent_speed() -> None:
    state = training_state(1, 0.5)
    for number in range(100):
        add_commits(state, 2000.0 + 20 * number, 20 + number, 0)
    assert run_metrics.training_metrics(state)["seconds_left"] == pytest.approx(20 * (1000 - 120))


def test_step_time_breakdown_counts_wait_for_rank_with_slow_data_loading_as_read_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A rank that waits for a peer in its own group reports that wait as compute time."""
    state = state_with_data()
    for replica, rank, read in (0, 0, 0.0), (0, 1, 0.5), (1, 0, 0.0), (1, 1, 0.0):
        seconds = {"read": read, "compute": 1.5 - read, "exchange": 0.25, "wait": 0.25, "save": 0.0, "other": 0.0}
        add_event(state, 110.0, "weights", replica, step=20, rank=rank, hash="a", seconds=seconds)

    monkeypatch.setattr("time.time", lambda: 111.0)
    expected = {"read": 0.25, "compute": 1.25, "exchange": 0.25, "wait": 0.25, "save": 0.0, "other": 0.0}
    assert run_metrics.training_metrics(state)["step_seconds"] == expected
    assert run_metrics.exported_metrics(state, [])["step_seconds_read"] == 0.25
    slow_group, healthy_group = run_metrics.run_to_json(Snapshot(state=state, now=111.0), [])["replicas"]
    assert (slow_group["step_seconds"]["read"], healthy_group["step_seconds"]["read"]) == (0.5, 0.0)
    _, _, line, *_ = render_plain_text(Snapshot(state=state, now=111.0), [])
    assert line.endswith("2 s per step (compute 62%, read 12%, exchange 12%, wait 12%)")


def test_exported_validation_loss_metric_has_dataset_suffix_only_if_there_are_several_datasets() -> None:
    state = state_with_data()
    assert run_metrics.exported_metrics(state, [])["epochs"] == 1.0
    assert "validation_loss" not in run_metrics.exported_metrics(state, [])

    add_event(state, 110.0, "validation", 0, step=20, dataset="web", loss=2.25)
    assert run_metrics.exported_metrics(state, [])["validation_loss"] == 2.25

    add_event(state, 110.0, "validation", 0, step=20, dataset="data/My-text", loss=3.0)
    metrics = run_metrics.exported_metrics(state, [])
    losses = {name: value for name, value in metrics.items() if name.startswith("validation_loss")}
    assert losses == {"validation_loss_web": 2.25, "validation_loss_data_my_text": 3.0}


def test_nan_and_infinite_losses_become_null_in_monitor_json() -> None:
    state = RunState(1)
    state.progress.record_loss(7, math.nan)
    state.progress.validation["c4"] = 7, math.inf
    training = json.loads(json.dumps(run_to_json(Snapshot(state=state, now=111.0), []), allow_nan=False))["training"]
    assert (training["loss"], training["validation"][0]["loss"]) == (None, None)


def test_each_validation_set_gets_distinct_valid_metric_name() -> None:
    state = RunState()
    state.progress.validation = {
        name: (1, float(number)) for number, name in enumerate(("海", "山", "a-b", "a_b", "C4"))
    }
    losses = {name: loss for name, loss in exported_metrics(state, []).items() if name.startswith("validation_loss")}
    assert sorted(losses.values()) == [0.0, 1.0, 2.0, 3.0, 4.0]
    assert losses["validation_loss_c4"] == 4.0
    assert all(re.fullmatch(r"[a-z0-9_]+", name) for name in losses)
