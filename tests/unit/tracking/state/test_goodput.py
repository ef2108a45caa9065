"""Goodput and the split of the lost time, in runs whose true values are known."""

from __future__ import annotations

import random

import pytest

from launcher.common.events import Event, as_line, read_events
from launcher.monitor.display.run_metrics import exported_metrics, failure_metrics
from launcher.run.directory import RunDir
from launcher.tracking.state.event_handlers import apply_event
from launcher.tracking.state.run_state import RunState
from launcher.tracking.watcher import load_run_state
from tests.support.events import add_commits, add_event, add_quorum, training_state, with_manifest
from tests.support.recorded_logs import unpack_recording


def time_breakdown(state: RunState, now: float | None = None) -> dict[str, float]:
    """Return the nonzero parts of the wall time.

    `training_state` launches at t=90 and commits 20 steps from t=100 to t=110.
    """
    parts = {
        name.removeprefix("lost_to_").removesuffix("_s"): round(value or 0.0, 3)
        for name, value in failure_metrics(state, now).items()
        if name.startswith(("lost_to_", "useful"))
    }
    return {name: value for name, value in parts.items() if value}


def train(state: RunState, start: float, steps: range, step_seconds: float, *replicas: int) -> None:
    for count, step in enumerate(steps, 1):
        add_commits(state, start + count * step_seconds, step, *replicas)


def test_goodput_of_healthy_run_is_reduced_only_by_startup_time() -> None:
    assert time_breakdown(training_state()) == {"useful": 10, "startup": 10}
    assert failure_metrics(training_state())["goodput"] == pytest.approx(0.5)


def test_goodput_is_unknown_before_a_step_time_is_measured() -> None:
    assert failure_metrics(RunState(2), 100.0)["goodput"] is None


def test_goodput_counts_ongoing_stall_as_lost_time() -> None:
    state = training_state()
    assert time_breakdown(state, 2510.5) == {"useful": 10, "startup": 10, "detection": 2400, "reduced_speed": 0.5}
    assert exported_metrics(state, [])["goodput"] < 0.001


def test_goodput_baseline_step_time_is_unaffected_by_past_stall() -> None:
    state = training_state()
    train(state, 170.0, range(20, 40), 0.5, 0, 1)
    assert time_breakdown(state) == {"useful": 20, "startup": 10, "detection": 60}


def test_goodput_counts_checkpoint_pause_as_reduced_speed_not_detection_time() -> None:
    state = training_state()
    add_event(state, 110.0, "busy", 0, what="checkpoint")
    add_event(state, 140.0, "busy", 0, what="")
    train(state, 140.0, range(20, 22), 0.5, 0, 1)
    assert time_breakdown(state) == {"useful": 11, "startup": 10, "reduced_speed": 30}


def test_goodput_splits_cost_of_lost_group_into_detection_reduced_speed_and_heal() -> None:
    state = training_state()
    add_quorum(state, 114.0, 0, step=20)
    train(state, 114.0, range(20, 50), 1.0, 0)
    add_event(state, 130.0, "launch", 1, attempt=2, host="w1")
    add_quorum(state, 144.1, 0, "1b", step=50)
    train(state, 147.0, range(50, 60), 0.5, 0, 1)
    assert time_breakdown(state) == {"useful": 30, "startup": 10, "detection": 4, "heal": 3, "reduced_speed": 15}


def test_goodput_splits_cost_of_wrapped_command_crash_into_detection_restart_and_repeated_work() -> None:
    state = with_manifest(RunState(1), lighthouse="", python="/bin/python", script="train.py")
    add_event(state, 90.0, "launch", 0, attempt=1, host="w0")
    train(state, 100.0, range(20), 0.5, 0)
    add_event(state, 112.0, "exit", 0, attempt=1, code=1, reason="crashed")
    add_event(state, 115.0, "launch", 0, attempt=2, host="w0")
    train(state, 130.0, range(10, 30), 0.5, 0)
    assert time_breakdown(state) == {"useful": 15, "startup": 10, "detection": 2, "restart": 18, "repeated_work": 5}


def test_goodput_does_not_count_steps_from_before_resume_as_useful_time() -> None:
    state = RunState(1)
    add_event(state, 90.0, "launch", 0, attempt=1, host="w0")
    train(state, 100.0, range(5000, 5010), 1.0, 0)
    assert time_breakdown(state) == {"useful": 10, "startup": 10}


def test_goodput_does_not_count_slower_steps_after_scale_down_as_lost_time() -> None:
    state = training_state()
    add_event(state, 110.0, "resize", replicas=1)
    add_quorum(state, 110.0, 0, step=20)
    train(state, 110.0, range(20, 30), 1.0, 0)
    assert time_breakdown(state) == {"useful": 20, "startup": 10}


def test_goodput_counts_hang_in_recorded_run_as_detection_time() -> None:
    metrics = failure_metrics(load_run_state(RunDir(unpack_recording("hang"))))
    assert 0.3 < (metrics["goodput"] or 0.0) < 0.6
    assert metrics["lost_to_detection_s"] == pytest.approx(32, abs=1)
    assert metrics["training_efficiency"] == pytest.approx(0.927, abs=0.001)


def test_downsampling_old_commits_does_not_hide_pause_from_goodput() -> None:
    times = [100.0 + step + 7 * (step // 50) for step in range(500)]
    lines = "".join(
        as_line(Event(t=t, kind="commit", replica=0, fields={"step": step, "committed": True}))
        for step, t in enumerate(times)
    )
    state = RunState(1)
    add_event(state, 90.0, "launch", 0, attempt=1)
    events = list(read_events(lines.encode(), is_past=True))
    for event in events:
        apply_event(state, event)
    assert len(events) < 60
    assert time_breakdown(state) == {"useful": 500, "startup": 9, "detection": 63}


@pytest.mark.parametrize("seed", range(20))
def test_useful_and_lost_time_add_up_to_wall_time(seed: int) -> None:
    rng = random.Random(seed)
    state, t, step = training_state(), 110.0, 20
    for attempt in range(2, 40):
        t += rng.expovariate(0.2)
        match rng.choice(["commit", "commit", "lose", "rejoin", "rollback"]):
            case "commit":
                add_commits(state, t, step, *state.quorum.members)
                step += 1
            case "lose":
                add_quorum(state, t, 0, step=step)
            case "rejoin":
                add_quorum(state, t, 0, f"1-{attempt}", step=step)
            case "rollback":
                for replica in 0, 1:
                    add_event(state, t, "exit", replica, code=1, reason="crashed")
                add_quorum(state, t, f"0-{attempt}", f"1-{attempt}")
                step = max(0, step - 5)
        parts = time_breakdown(state, t)
        assert sum(parts.values()) == pytest.approx(t - 90.0, abs=0.01)
        assert min(parts.values()) > 0
