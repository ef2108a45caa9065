"""The monitor counts the real tokens of an elastic run, and reports what a fixed batch costs."""

from __future__ import annotations

import pytest

from launcher.data.batch_advice import BATCH_GROUPS_KEY
from launcher.monitor.diagnosis.batch_cost import (
    LONG_ABSENCE_SECONDS,
    describe_batch_problem,
    describe_fixed_batch_cost,
)
from launcher.monitor.diagnosis.rules.model_quality import check_token_shortfall
from launcher.monitor.display.run_metrics import exported_metrics, failure_metrics, training_metrics
from launcher.monitor.display.screen import describe_speed
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from tests.support.events import add_commits, add_event, add_quorum, training_state, with_manifest


def state_with_missing_group(schedule: str, micro_batches: int = 8) -> RunState:
    """Return a run of eight groups with 20 steps of 0.5 s, which lost one group at t=110."""
    fields = {"micro_batches": micro_batches, "samples_per_step": 8 * micro_batches, "tokens_per_step": 800}
    state = with_manifest(training_state(size=8), batch_schedule=schedule, saves=True, **fields)
    add_quorum(state, 110.0, *range(7), step=20)
    return state


def train_smaller_steps(state: RunState, steps: int) -> None:
    assert "from step 21, a step has 7 of 8" in add_event(state, 110.0, "batch", 0, schedule="1:8,21:7")
    assert not add_event(state, 110.0, "batch", 1, schedule="1:8,21:7")
    for step in range(steps):
        add_commits(state, 110.5 + step / 2, 20 + step, *range(7))


def test_token_and_goodput_metrics_weight_steps_by_batch_size_with_elastic_batch() -> None:
    state = state_with_missing_group("elastic")
    train_smaller_steps(state, 400)
    assert exported_metrics(state, [])["tokens"] == 20 * 800 + 400 * 700
    assert training_metrics(state)["tokens_per_second"] == pytest.approx(1400)
    assert describe_speed(Snapshot(state=state, now=310.0)) == "1,400 tokens/s (88% of the normal 1,600 tokens/s)"
    failures = failure_metrics(state)
    assert (failures["useful_s"], failures["lost_to_reduced_speed_s"]) == pytest.approx((10 + 175, 25))


def test_token_count_uses_latest_batch_schedule_even_if_events_arrive_out_of_order() -> None:
    state = state_with_missing_group("elastic")
    train_smaller_steps(state, 10)
    add_event(state, 130.0, "batch", 0, schedule="1:8")
    add_event(state, 120.0, "batch", 1, schedule="1:8,21:7")
    assert state.tokens == 30 * 800


def test_weight_hashes_are_compared_only_if_earlier_batch_sizes_match() -> None:
    state = state_with_missing_group("elastic")
    add_event(state, 100.0, "batch", 0, schedule="1:8")
    for step in (20, 21):
        add_event(state, 109.0, "weights", 7, step=step, rank=0, hash="full")
    train_smaller_steps(state, 1)
    assert not add_event(state, 111.0, "weights", 0, step=21, rank=0, hash="smaller")
    assert "WEIGHTS DIFFER" in add_event(state, 111.0, "weights", 1, step=20, rank=0, hash="other")


def test_token_count_of_resumed_run_subtracts_samples_omitted_by_smaller_batches() -> None:
    state = with_manifest(training_state(), tokens_per_step=800, phases=[{"first": 0, "seq_len": 100, "shortfall": 3}])
    assert state.tokens == 20 * 800 - 300


def test_throughput_cost_of_fixed_batch_is_reported_after_long_group_absence_until_resize() -> None:
    state = state_with_missing_group("fixed")
    assert not describe_fixed_batch_cost(state, 100 + LONG_ABSENCE_SECONDS)
    later = 120 + LONG_ABSENCE_SECONDS
    add_quorum(state, later - 5, *range(7), step=20)  # A new quorum does not restart the clock.
    text = describe_fixed_batch_cost(state, later)
    assert "With 7 of 8 groups, the fixed batch size leaves 50% of the throughput" in text
    assert "would keep 88%" in text
    assert "--resume RUN --batch-schedule elastic" in text
    assert "--resume RUN --cluster local" in describe_fixed_batch_cost(state, later, is_local=True)

    add_event(state, later, "resize", replicas=7)
    assert not describe_fixed_batch_cost(state, 3 * later)


@pytest.mark.parametrize(("schedule", "micro_batches"), [("elastic", 8), ("fixed", 56)])
def test_fixed_batch_cost_is_not_reported_if_elastic_batch_would_not_help(schedule: str, micro_batches: int) -> None:
    assert not describe_fixed_batch_cost(state_with_missing_group(schedule, micro_batches), 2 * LONG_ABSENCE_SECONDS)


@pytest.mark.parametrize(("schedule", "has_idle_gpus"), [("elastic", False), ("fixed", True)])
def test_scaling_from_eight_groups_to_seven_idles_gpus_only_with_fixed_batch(
    schedule: str, has_idle_gpus: bool
) -> None:
    state = with_manifest(state_with_missing_group(schedule), group_size=8)
    add_event(state, 200.0, "resize", replicas=7)
    assert bool(describe_batch_problem(state)) == has_idle_gpus


def test_advised_steps_make_up_the_tokens_of_a_scaled_run_and_are_not_advised_again() -> None:
    state = with_manifest(state_with_missing_group("elastic"), group_size=8, steps=160)
    add_event(state, 110.0, "resize", replicas=7)
    train_smaller_steps(state, 100)
    (finding,) = check_token_shortfall(Snapshot(state=state, now=160.0))
    assert "--training.steps=180`" in finding.message, "20 * 8 + 160 * 7 micro-batches are the planned 160 * 8"

    fields = {"group_size": 7, "initial_step": 20, "steps": 180, "recorded": {BATCH_GROUPS_KEY: 0}}
    resumed = with_manifest(state_with_missing_group("elastic"), **fields)
    add_event(resumed, 110.0, "resize", replicas=7)
    train_smaller_steps(resumed, 160)
    assert resumed.tokens == resumed.planned_tokens == state.planned_tokens
    assert not list(check_token_shortfall(Snapshot(state=resumed, now=190.0)))
    assert not describe_batch_problem(resumed)
