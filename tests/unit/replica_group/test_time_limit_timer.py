"""A launcher leaves before its time limit without Slurm's signal, and queries Slurm rarely."""

import signal
import subprocess
import sys
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from launcher.common.errors import QueryError
from launcher.common.protocol.exit_causes import MOVES, TIME_IS_UP
from launcher.replica_group import conventional_job, leave_requests, reservation_end
from launcher.replica_group.leave_requests import LeaveRequests
from tests.support.runs import MANIFEST

HOUR = 3600


class Clock:
    """Replaces the modules `time` and `threading`, so that a thread runs to its end when it is started."""

    def __init__(self):
        self.now = 0.0

    def time(self):
        return self.now

    monotonic = time

    def sleep(self, seconds):
        self.now += seconds

    def Thread(self, target, daemon):  # noqa: N802
        return SimpleNamespace(start=target)

    Event = object


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in (leave_requests, reservation_end):
        monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(module, "threading", clock)
    monkeypatch.setattr(leave_requests, "_process_age", clock.time)
    return clock


def departure(requests, clock, end):
    """Return the seconds from the request to leave until ``end``."""
    while not requests.leave_reason() and clock.now < end:
        clock.sleep(1)
    return end - clock.now


@pytest.mark.parametrize(("slot", "seconds"), [(2, 600), (3, 300), (1, 240)])
def test_groups_leave_in_turn_before_an_extended_limit(clock, slot, seconds):
    queries = []

    def query_end():
        queries.append(clock.now)
        return 8 * HOUR if clock.now < 7.7 * HOUR else 12 * HOUR

    requests = LeaveRequests(slot, 600, query_end)
    requests.watch_time_limit(ends_run=False)

    assert departure(requests, clock, 12 * HOUR) == seconds - 1
    assert requests.leave_reason() == TIME_IS_UP
    assert len(queries) <= 2 * 12 + 2


@pytest.mark.parametrize(("slot", "seconds"), [(2, 600), (3, 300), (1, 240)])
def test_group_leaves_in_turn_before_an_extended_shared_limit_whose_owner_has_already_left(clock, slot, seconds):
    def query_limit():
        if clock.now > 12 * HOUR - 630:
            return None
        return 8 * HOUR if clock.now < 7.5 * HOUR else 12 * HOUR

    requests = LeaveRequests(slot, 600, lambda: 20 * HOUR)
    requests.watch_shared_limit(query_limit, lambda: True)

    assert departure(requests, clock, 12 * HOUR) == seconds - 1
    assert requests.leave_reason() == TIME_IS_UP


@pytest.mark.parametrize("responds", [True, False])
@pytest.mark.parametrize(("slot", "seconds"), [(2, 600), (3, 300)])
def test_group_keeps_its_own_limit_unless_the_other_wave_trains_at_its_turn(clock, slot, seconds, responds):
    queried_at = []

    def query_other_wave():
        queried_at.append(clock.now)
        if not responds:
            raise QueryError("squeue timed out")
        return False

    requests = LeaveRequests(slot, 600, lambda: 20 * HOUR)
    requests.watch_shared_limit(lambda: 12 * HOUR, query_other_wave)

    assert queried_at == [12 * HOUR - seconds]
    assert departure(requests, clock, 12 * HOUR) == 0


@pytest.mark.parametrize(("limit", "ends_run", "seconds"), [(900, False, 0), (900, True, 89), (8 * HOUR, True, 239)])
def test_only_a_conventional_job_leaves_before_a_short_limit(clock, limit, ends_run, seconds):
    requests = LeaveRequests(1, 600, lambda: limit)
    requests.watch_time_limit(ends_run=ends_run)
    assert departure(requests, clock, limit) == seconds


@pytest.mark.parametrize("shortened_at", [10, 3601, 5000])
def test_conventional_job_saves_before_a_limit_that_is_shortened_to_two_more_minutes(clock, shortened_at):
    end = shortened_at + 120
    requests = LeaveRequests(1, 600, lambda: 8 * HOUR if clock.now < shortened_at else end)
    requests.watch_time_limit(ends_run=True)
    assert departure(requests, clock, end) >= min(60, end // 10) - 1
    assert requests.leave_reason() == TIME_IS_UP


@pytest.mark.parametrize(
    ("is_conventional", "saves", "expected"), [(True, False, False), (True, True, True), (False, False, True)]
)
def test_only_a_conventional_job_without_checkpoints_trains_until_its_limit(is_conventional, saves, expected):
    manifest = replace(MANIFEST, is_conventional=is_conventional, saves=saves)
    assert leave_requests.gains_from_leaving_early(manifest) is expected


def test_slow_start_does_not_make_a_limit_short(clock):
    clock.now = 120
    requests = LeaveRequests(2, 600, lambda: 21 * 60)
    requests.watch_time_limit(ends_run=False)
    assert departure(requests, clock, 21 * 60) == 599


def test_process_age_includes_the_shell_that_the_launcher_replaced():
    code = "from launcher.replica_group.leave_requests import _process_age; print(_process_age())"
    started_at = time.monotonic()
    age = subprocess.check_output(["sh", "-c", 'sleep 1; exec "$@"', "sh", sys.executable, "-c", code], timeout=60)
    assert 1 < float(age) < time.monotonic() - started_at + 0.1


@pytest.mark.parametrize(("end_after_signal", "reason"), [(HOUR, ""), (HOUR - 500, MOVES)])
def test_late_signal_is_a_preemption_only_if_the_end_has_moved(clock, end_after_signal, reason):
    ends = [HOUR]
    requests = LeaveRequests(1, 1200, lambda: ends[-1])
    requests.watch_time_limit(ends_run=False)
    clock.now = HOUR - 590
    ends.append(end_after_signal)

    requests._on_time_limit_signal(signal.SIGUSR2, None)

    assert requests.leave_reason() == reason


@pytest.mark.parametrize(("end", "expected"), [(200.0, 290.0), (HOUR, 0.0), (None, 0.0)])
def test_stopped_conventional_job_waits_only_for_a_near_time_limit(clock, monkeypatch, end, expected):
    monkeypatch.setattr(conventional_job, "time", clock)
    slurm = SimpleNamespace(end_time=lambda task: end)

    conventional_job.wait_for_time_limit(
        SimpleNamespace(slurm=slurm, task_id="7", settings=SimpleNamespace(notice=600))
    )

    assert clock.now == expected
