"""The report of a long run comes from the guardian's cache, and has a limited size."""

from dataclasses import replace
from unittest import mock

from launcher.extras.report import read_history
from launcher.run.directory import RunDir
from launcher.tracking import watcher
from launcher.tracking.state.timeline import MAX_CURVE_POINTS, Curve


def test_cached_history_equals_a_full_replay_without_applying_its_events(recorded_run: RunDir) -> None:
    replayed = read_history(recorded_run)
    watcher.update_replay_cache(recorded_run)
    with mock.patch("launcher.tracking.watcher.apply_event", return_value=[]) as apply_event:
        cached = read_history(recorded_run)

    assert "commit" not in [call.args[1].kind for call in apply_event.call_args_list]
    assert cached.state.incidents == replayed.state.incidents != []
    assert replace(cached, snapshot=replayed.snapshot) == replayed


def test_long_curve_keeps_its_spike_and_covers_the_whole_run() -> None:
    curve = Curve()
    for step in range(200_000):
        curve.add(step, 9.0 if step == 777 else 3.0)
    assert len(curve.points) <= MAX_CURVE_POINTS
    assert curve.points[777] == 9.0
    assert {step // 100 for step in curve.points} == set(range(2000))
