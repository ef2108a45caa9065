"""Tests of `launcher/monitor/state/progress.py`."""

from __future__ import annotations

import random

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.state.progress import TrainingProgress, detect_loss_spike
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import Snapshot
from tests.support.events import add_commits, add_event, training_state
from tests.support.monitor_states import state_with_data


def kinds(state: RunState) -> dict[str, str]:
    return {finding.kind: finding.message for finding in diagnose(Snapshot(state=state, now=state.last_event))}


def test_a_small_text_that_is_read_for_the_tenth_time_is_a_finding() -> None:
    state = state_with_data()
    assert "many_epochs" not in kinds(state)
    for step in range(20, 185):
        add_commits(state, 110.0 + step, step, 0, 1)
    assert kinds(state)["many_epochs"].startswith("dataset mine has been read 9 times, ")


def test_a_jump_of_the_loss_is_a_finding_until_it_is_over() -> None:
    state = training_state(1)
    noise = random.Random(1)
    for step in range(100):
        add_event(state, 120.0 + step, "metrics", 0, step=step, loss=3 - step / 200 + noise.uniform(-0.1, 0.1))
    assert "loss_jump" not in kinds(state)

    for step, loss in enumerate([4.0, 4.1, 4.2], start=100):
        assert "loss_jump" not in kinds(state), "one strange text is no jump"
        add_event(state, 120.0 + step, "metrics", 0, step=step, loss=loss)
    assert "the loss jumped from 2." in kinds(state)["loss_jump"]

    add_event(state, 230.0, "metrics", 0, step=103, loss=2.5)
    assert "loss_jump" not in kinds(state)


def test_a_training_that_begins_is_no_jump() -> None:
    progress = TrainingProgress()
    for step in range(200):
        progress.record_loss(step, 11 * 0.98**step + 2 + step % 2)
    assert progress.loss_spike is None
    assert detect_loss_spike([5.0] * 10) is None
