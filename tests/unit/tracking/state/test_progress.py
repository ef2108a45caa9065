"""Tests of the findings about epochs and loss spikes."""

from __future__ import annotations

import random

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.verdict import Health, judge
from launcher.tracking.state.progress import TrainingProgress
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from tests.support.events import add_commits, add_event, training_state
from tests.support.monitor_states import state_with_data


def messages_by_kind(state: RunState) -> dict[str, str]:
    return {finding.kind: finding.message for finding in diagnose(Snapshot(state=state, now=state.last_event))}


def test_many_epochs_finding_appears_when_small_dataset_starts_tenth_epoch() -> None:
    state = state_with_data()
    assert "many_epochs" not in messages_by_kind(state)
    for step in range(20, 185):
        add_commits(state, 110.0 + step, step, 0, 1)
    assert messages_by_kind(state)["many_epochs"].startswith("dataset mine has been read 9 times, ")


def test_loss_jump_is_reported_until_loss_recovers() -> None:
    state = training_state(1)
    noise = random.Random(1)
    for step in range(100):
        add_event(state, 120.0 + step, "metrics", 0, step=step, loss=3 - step / 200 + noise.uniform(-0.1, 0.1))
    assert "loss_jump" not in messages_by_kind(state)

    for step, loss in enumerate([4.0, 4.1, 4.2], start=100):
        assert "loss_jump" not in messages_by_kind(state), "fewer than three high losses do not count as a jump"
        add_event(state, 120.0 + step, "metrics", 0, step=step, loss=loss)
    assert "the loss rose from 2." in messages_by_kind(state)["loss_jump"]

    add_event(state, 230.0, "metrics", 0, step=103, loss=2.5)
    assert "loss_jump" not in messages_by_kind(state)


def test_noisy_initial_loss_decline_is_not_a_loss_spike() -> None:
    progress = TrainingProgress()
    for step in range(200):
        progress.record_loss(step, 11 * 0.98**step + 2 + step % 2)
    assert progress.loss_spike is None


def test_lasting_rise_needs_attention_but_does_not_fail_a_finished_run() -> None:
    state = training_state(1)
    snapshot = Snapshot(state=state, now=110.0)
    verdicts = []
    for step, loss in enumerate([3.0] * 30 + [9.0] * 50):
        add_event(state, 110.0, "metrics", 0, step=step, loss=loss)
        verdicts.append(judge(snapshot, diagnose(snapshot)).health)
    assert verdicts[-2:] == [Health.HEALTHY, Health.NEEDS_ATTENTION]

    add_event(state, 110.0, "exit", 0, code=0, finished=True)
    assert [(each.kind, each.severity) for each in diagnose(snapshot)] == [("loss_jump", "warning")]
