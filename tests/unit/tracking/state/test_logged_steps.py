"""The groups' metrics form one curve, whichever groups report them and however late their logs arrive."""

from __future__ import annotations

import math
import random

import pytest

from launcher.common.events.event_types import MetricsEvent
from launcher.monitor.exporters.wandb_rows import curve_row, status_row
from launcher.tracking.state.logged_steps import MAX_LOGGED_STEPS, LoggedSteps
from launcher.tracking.state.run_state import RunState
from tests.support.events import add_event, training_state


def curve(state: RunState, name: str) -> list[tuple[float, float]]:
    rows = [curve_row(state, event) for event in state.progress.logged_steps.events_since(0)]
    return [(row["tft/step"], row[name]) for row in rows if name in row]


@pytest.mark.parametrize("seed", range(20))
def test_each_step_ends_with_its_latest_loss_despite_lost_groups_rollbacks_and_late_logs(seed: int) -> None:
    rng = random.Random(seed)
    delays = [rng.uniform(0, 30) for _ in range(3)]
    arrivals, expected = [], {}
    t = step = 0
    for quorum_id in range(1, 20):
        members = rng.sample(range(3), rng.randint(1, 3))
        step = max(0, step - rng.choice([0, 0, 1, 8]))
        for _ in range(rng.randint(1, 9)):
            t, step = t + 1, step + 1
            expected[step] = rng.random()
            for replica in members:
                event = MetricsEvent(t=t, replica=replica, step=step, loss=expected[step])
                arrivals.append((t + delays[replica], quorum_id, event))

    logged, sent = LoggedSteps(), []
    for _, quorum_id, event in sorted(arrivals):
        count = logged.count
        logged.try_add(event, quorum_id)
        sent += [(each.step, each.loss) for each in logged.events_since(count)]
    assert dict(sent) == expected
    assert len(sent) == len(set(sent))


def test_callbacks_of_the_last_step_count_although_another_group_logged_it_first() -> None:
    state = training_state()
    for replica in 0, 1:
        add_event(state, 111.0, "metrics", replica, step=20, loss=3.0, awaits_callbacks=True)
    add_event(state, 112.0, "metrics", 1, step=20, loss=3.0, custom={"score": 1.0})
    assert curve(state, "tft/custom/score") == [(20, 1.0)]
    assert state.progress.awaiting_callbacks == {0}


def test_validation_is_reported_once_although_one_group_is_already_in_the_next_quorum() -> None:
    state = training_state()
    state.groups[1].latest_attempt.quorum_id += 1
    count = state.progress.logged_steps.count
    for replica in 0, 1:
        add_event(state, 111.0, "validation", replica, step=20, dataset="web", loss=3.0)
    assert state.progress.logged_steps.count == count + 1


def test_only_the_recent_steps_are_kept() -> None:
    logged = LoggedSteps()
    for step in range(MAX_LOGGED_STEPS + 3):
        logged.try_add(MetricsEvent(step=step, loss=1.0), 1)
    assert [event.step for event in logged.events_since(0)] == [*range(3, MAX_LOGGED_STEPS + 3)]


def test_repeated_steps_update_the_latest_loss_without_looking_like_a_spike() -> None:
    state = training_state()
    for t, step in enumerate([*range(1, 200), *range(1, 10)], 200):
        add_event(state, t, "metrics", 0, step=step, loss=9.0 if step < 10 else 3.0)
    assert state.progress.loss == (9, 9.0)
    assert state.progress.loss_spike is None


def test_groups_with_losses_of_their_own_give_one_value_per_step() -> None:
    state = training_state()
    for t, (replica, step) in enumerate([(0, 10), (0, 20), (1, 10), (1, 20), (1, 30)], 200):
        add_event(state, t, "metrics", replica, step=step, loss=3 + replica)
    assert curve(state, "tft/loss") == [(10, 3), (20, 3), (30, 4)]


def test_losses_appear_only_in_the_rows_of_their_own_steps() -> None:
    state = training_state()
    add_event(state, 200, "metrics", 0, step=5, loss="2.5", lr="high", custom={"z": "NaN"})
    for replica in (0, 1):
        add_event(state, 201, "validation", replica, step=4, dataset="web", loss=3.0)
        add_event(state, 201, "validation", replica, step=4, dataset="code", loss=4.0)

    assert (curve(state, "tft/loss"), curve(state, "tft/lr")) == ([(5, 2.5)], [])
    assert math.isnan(curve(state, "tft/custom/z")[0][1])
    assert curve(state, "tft/validation_loss") == curve(state, "tft/validation_loss_web") == [(4, 3.0)]
    assert curve(state, "tft/validation_loss_code") == [(4, 4.0)]
    assert not [name for name in status_row(state, []) if "loss" in name or name == "tft/step"]
