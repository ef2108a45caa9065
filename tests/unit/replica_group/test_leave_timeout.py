"""How long the launcher lets ranks live after it has asked them to leave, on a virtual clock."""

import signal
from dataclasses import replace
from types import SimpleNamespace

import pytest

from launcher.common.events.event_types import CheckpointEvent, LeaveEvent, ResizeEvent
from launcher.jobs.runs import record_user_event
from launcher.replica_group import attempt as attempt_module
from launcher.replica_group.attempt import Attempt
from launcher.replica_group.leave_decision import Cancellation
from launcher.replica_group.leave_requests import LeaveRequests
from launcher.run.directory import Outputs
from tests.support.runs import MANIFEST

SAVED, FAILED = "", "Input/output error"
TIMED_OUT, LEFT_EARLY = "the ranks did not leave in time", "a rank left while the others were still starting"


@pytest.mark.parametrize(
    ("saves", "disk_error", "hours"),
    [
        pytest.param([], None, 1, id="no save"),
        pytest.param([SAVED, SAVED, FAILED], None, 25, id="a failure after successes"),
        pytest.param([FAILED, SAVED], None, 1, id="a success after a failure"),
        pytest.param([SAVED], "Disk quota exceeded", 25, id="a full disk blocks the event"),
    ],
)
def test_cancelled_ranks_get_another_day_only_if_their_latest_save_fails(
    tmp_path, monkeypatch, saves, disk_error, hours
):
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, saves=True))
    context = SimpleNamespace(run=run, manifest=run.manifest(), replica=1, nodes=["worker-1", "worker-2"])
    requests = LeaveRequests(leave_slot=1, notice=0.0, query_end_time=lambda: None)
    requests.add(Cancellation())
    workload = SimpleNamespace(try_signal_leave=lambda attempt, seconds: True)
    Attempt(context, 1, workload, requests).record_event(CheckpointEvent(step=100, problem=FAILED))
    attempt = Attempt(context, 2, workload, requests)
    for number, problem in enumerate(saves, 1):
        attempt.record_event(CheckpointEvent(step=500 * number, problem=problem))

    assert seconds_until_killed(attempt, monkeypatch, disk_error) // 3600 == hours


@pytest.mark.parametrize(
    ("groups", "events", "minutes"),
    [
        pytest.param(1, [CheckpointEvent(step=5), LeaveEvent(step=9)], 35, id="a slow save"),
        pytest.param(1, [LeaveEvent(step=9), CheckpointEvent(step=9, problem=FAILED)], 1445, id="a failed save"),
        pytest.param(1, [LeaveEvent(step=9), CheckpointEvent(step=9)], 5, id="a hang after the save"),
        pytest.param(1, [], 5, id="a hang in the step"),
        pytest.param(2, [LeaveEvent(step=9)], 5, id="another group has the weights"),
        pytest.param(2, [LeaveEvent(step=9, is_last=True)], 35, id="the other group was lost"),
    ],
)
@pytest.mark.parametrize("is_scaled", [False, True])
def test_only_group_may_finish_its_save_when_it_moves(tmp_path, monkeypatch, groups, events, minutes, is_scaled):
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, saves=True, group_size=3 - groups if is_scaled else groups))
    if is_scaled:
        record_user_event(run, ResizeEvent(replicas=groups))
    context = SimpleNamespace(run=run, manifest=run.manifest(), replica=0, nodes=["worker-1"])
    requests = LeaveRequests(leave_slot=0, notice=0.0, query_end_time=lambda: None)
    requests._on_move_signal(signal.SIGUSR1, None)
    attempt = Attempt(context, 1, SimpleNamespace(try_signal_leave=lambda attempt, seconds: True), requests)
    for event in events:
        attempt.record_event(event)

    assert seconds_until_killed(attempt, monkeypatch) / 60 == pytest.approx(minutes, abs=1)


@pytest.mark.parametrize(
    ("script", "event", "minutes", "reason"),
    [
        pytest.param("", LeaveEvent(step=0), 2, LEFT_EARLY, id="during the start"),
        pytest.param("", LeaveEvent(step=0, is_last=True), 63, TIMED_OUT, id="the last group may save local steps"),
        pytest.param("", LeaveEvent(step=9), 63, TIMED_OUT, id="after a step"),
        pytest.param("train.py", LeaveEvent(step=0), 63, TIMED_OUT, id="another rank of a script may be saving"),
    ],
)
def test_cancelled_ranks_do_not_wait_for_one_that_left_during_the_start(
    tmp_path, monkeypatch, script, event, minutes, reason
):
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, saves=True, script=script))
    context = SimpleNamespace(run=run, manifest=run.manifest(), replica=0, nodes=["worker-1"])
    requests = LeaveRequests(leave_slot=0, notice=0.0, query_end_time=lambda: None)
    requests.add(Cancellation())
    attempt = Attempt(context, 1, SimpleNamespace(try_signal_leave=lambda attempt, seconds: True), requests)
    attempt.record_event(event)

    assert seconds_until_killed(attempt, monkeypatch, reason=reason) / 60 == minutes


def seconds_until_killed(attempt, monkeypatch, disk_error=None, reason=TIMED_OUT):
    now = 0.0

    def keep_running(seconds):
        nonlocal now
        now += 60

    attempt.node_ranks = [SimpleNamespace(poll=keep_running)]
    monkeypatch.setattr(attempt_module, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(attempt_module, "probe_disk_full", lambda folder: disk_error)

    failure = attempt._supervise(SimpleNamespace(is_fenced=False, restart_requested=False))

    assert failure.reason == reason
    return now
