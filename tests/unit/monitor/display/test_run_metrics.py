"""What the monitor says of the training itself."""

from __future__ import annotations

import json
import math
import re

import pytest

from launcher.monitor.display import run_metrics
from launcher.monitor.display.run_metrics import exported_metrics, run_to_json
from launcher.monitor.display.screen import render_plain_text
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import Snapshot
from tests.support.events import add_commits, add_event, training_state, with_manifest
from tests.support.monitor_states import state_with_data


def state_with_figures() -> RunState:
    state = state_with_data()
    for replica in 0, 1:
        add_event(state, 110.0, "metrics", replica, step=20, loss=2.5, tokens_per_second=100.0, mfu=40.0 + replica)
        add_event(state, 110.0, "validation", replica, step=20, dataset="web", loss=2.25)
    return state


def test_how_far_a_training_is_and_how_long_it_takes() -> None:
    assert run_metrics.training_metrics(state_with_figures()) == {
        "loss": 2.5,
        "validation": [{"dataset": "web", "step": 20, "loss": 2.25}],
        "tokens": 20_000,
        "epochs": {"c4": 0.0, "mine": 1.0},
        "tokens_per_second": 2000.0,
        "steps_per_second": 2.0,
        "mfu": 40.5,
        "step_seconds": None,
        "seconds_left": 490.0,
    }


def test_a_run_that_stands_still_has_no_speed_for_programs() -> None:
    """An alert on a low speed is to fire. (These steps were done long ago.)"""
    state = state_with_figures()
    assert run_metrics.exported_metrics(state, [])["tokens_per_second"] == 0.0
    assert "seconds_left" not in run_metrics.exported_metrics(state, [])
    assert not Snapshot(state=state, now=111.0).is_halted


def test_the_first_sync_comes_before_the_first_step() -> None:
    state = with_manifest(state_with_data(), sync_every=10)
    assert run_metrics.training_metrics(state)["tokens"] == 190_000


def test_the_screen_says_the_same_in_words() -> None:
    _, _, line, *_ = render_plain_text(Snapshot(state=state_with_figures(), now=111.0), [])
    assert line == (
        "2,000 tokens/s (100% of the normal 2,000 tokens/s)  8 min 10 s left  validation loss 2.2500 (web, step 20)  "
        "20,000 tokens  0.00 epochs of c4  1.00 epochs of mine  MFU 40.5%"
    )


def test_the_speed_of_a_script_is_in_steps() -> None:
    """Nobody knows how many tokens a step of it has."""
    for seconds, shown in (0.25, "4 steps/s"), (2.0, "2 s/step"):
        state = with_manifest(training_state(1, seconds), tokens_per_step=0)
        assert shown in render_plain_text(Snapshot(state=state, now=state.last_event), [])[2]


def test_the_speed_is_that_of_the_newest_minutes() -> None:
    state = training_state(1, 0.5)
    for number in range(100):
        add_commits(state, 2000.0 + 20 * number, 20 + number, 0)
    assert run_metrics.training_metrics(state)["seconds_left"] == pytest.approx(20 * (1000 - 120))


def test_where_the_time_of_a_step_goes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rank that waits for another one of its group takes that for computing."""
    state = state_with_data()
    for replica, rank, read in (0, 0, 0.0), (0, 1, 0.5), (1, 0, 0.0), (1, 1, 0.0):
        seconds = {"read": read, "compute": 1.5 - read, "exchange": 0.25, "wait": 0.25, "save": 0.0, "other": 0.0}
        add_event(state, 110.0, "weights", replica, step=20, rank=rank, hash="a", seconds=seconds)

    monkeypatch.setattr("time.time", lambda: 111.0)
    expected = {"read": 0.25, "compute": 1.25, "exchange": 0.25, "wait": 0.25, "save": 0.0, "other": 0.0}
    assert run_metrics.training_metrics(state)["step_seconds"] == expected
    assert run_metrics.exported_metrics(state, [])["step_seconds_read"] == 0.25
    slow, well = run_metrics.run_to_json(Snapshot(state=state, now=111.0), [])["replicas"]
    assert (slow["step_seconds"]["read"], well["step_seconds"]["read"]) == (0.5, 0.0)
    _, _, line, *_ = render_plain_text(Snapshot(state=state, now=111.0), [])
    assert line.endswith("2 s per step (compute 62%, read 12%, exchange 12%, wait 12%)")


def test_metrics_have_plain_names() -> None:
    state = state_with_data()
    assert run_metrics.exported_metrics(state, [])["epochs"] == 1.0
    assert "validation_loss" not in run_metrics.exported_metrics(state, [])

    add_event(state, 110.0, "validation", 0, step=20, dataset="web", loss=2.25)
    assert run_metrics.exported_metrics(state, [])["validation_loss"] == 2.25

    add_event(state, 110.0, "validation", 0, step=20, dataset="data/My-text", loss=3.0)
    assert run_metrics.exported_metrics(state, [])["validation_loss_data_my_text"] == 3.0


def test_programs_get_json_though_a_loss_is_no_number() -> None:
    state = RunState(1)
    state.progress.record_loss(7, math.nan)
    state.progress.validation["c4"] = 7, math.inf
    training = json.loads(json.dumps(run_to_json(Snapshot(state=state, now=111.0), []), allow_nan=False))["training"]
    assert (training["loss"], training["validation"][0]["loss"]) == (None, None)


def test_each_dataset_has_a_metric_of_its_own() -> None:
    state = RunState()
    state.progress.validation = {
        name: (1, float(number)) for number, name in enumerate(("海", "山", "a-b", "a_b", "C4"))
    }
    found = {name: loss for name, loss in exported_metrics(state, []).items() if name.startswith("validation_loss")}
    assert sorted(found.values()) == [0.0, 1.0, 2.0, 3.0, 4.0]
    assert found["validation_loss_c4"] == 4.0
    assert all(re.fullmatch(r"[a-z0-9_]+", name) for name in found)
