"""Tables of the pure decision whether a replica group leaves its nodes."""

import math
from itertools import permutations
from signal import SIGHUP, SIGINT, SIGTERM

import pytest

from launcher.common.protocol.exit_causes import CANCELLED_REASON, MOVES, TIME_IS_UP
from launcher.replica_group.leave_decision import (
    Cancellation,
    Departure,
    LeaveTiming,
    Move,
    ScancelNotice,
    Stop,
    awaits_scancel,
    choose_reason,
    choose_timeout,
    choose_turn,
    find_ending_reservation,
    find_stop_signal,
    suggests_preemption,
)

NOW = 10_000.0
DUE = Departure(leave_at=NOW - 1)
LATER = Departure(leave_at=NOW + 1)


def timing(slot=0, notice=600):
    return LeaveTiming(slot=slot, notice=notice, cancel_timeout=777)


@pytest.mark.parametrize(
    ("requests", "reason", "timeout"),
    [
        pytest.param([], "", 240, id="no request"),
        pytest.param([LATER, Departure(leave_at=NOW)], "", 240, id="before its turn"),
        pytest.param([LATER, DUE, Departure(leave_at=math.inf)], TIME_IS_UP, 540, id="the earliest turn"),
        pytest.param([DUE, Move()], MOVES, 240, id="a move"),
        pytest.param([DUE, Move(), Cancellation()], CANCELLED_REASON, 777, id="a cancellation"),
        pytest.param([DUE, Move(), Cancellation(), Stop(SIGHUP)], "SIGHUP", 20, id="a signal"),
        pytest.param([DUE, Move(), Cancellation(), ScancelNotice()], "SIGTERM", 20, id="scancel"),
    ],
)
def test_most_urgent_request_decides_in_any_order(requests, reason, timeout):
    for order in permutations(requests):
        assert (choose_reason(order, NOW), choose_timeout(order, timing(), NOW)) == (reason, timeout)


@pytest.mark.parametrize(
    ("cause", "slot", "notice", "timeout"),
    [(DUE, 2, 3600, 3600), (DUE, 3, 3600, 1800), (DUE, 1, 3600, 1440), (DUE, 2, 60, 240), (Move(), 2, 3600, 1440)],
)
def test_ranks_get_the_rest_of_the_notice_and_at_least_four_minutes(cause, slot, notice, timeout):
    assert choose_timeout([cause], timing(slot, notice), NOW) == pytest.approx(timeout)


@pytest.mark.parametrize(
    ("requests", "signal", "awaits"),
    [
        pytest.param([Move()], None, False, id="no signal"),
        pytest.param([Stop(SIGINT), Stop(SIGHUP)], SIGHUP, False, id="the latest signal"),
        pytest.param([Stop(SIGINT), Stop(None)], None, False, id="a withdrawn signal"),
        pytest.param([Stop(None), Stop(SIGINT)], SIGINT, False, id="a signal after a withdrawal"),
        pytest.param([ScancelNotice()], SIGTERM, True, id="scancel is announced"),
        pytest.param([ScancelNotice(), Stop(SIGTERM)], SIGTERM, False, id="scancel has arrived"),
        pytest.param([Stop(SIGINT), ScancelNotice()], SIGINT, False, id="a signal before the announcement"),
    ],
)
def test_task_awaits_scancel_only_until_a_signal_arrives(requests, signal, awaits):
    assert (find_stop_signal(requests), awaits_scancel(requests)) == (signal, awaits)


@pytest.mark.parametrize(
    ("slot", "age", "remaining", "delay"),
    [(2, 601, 600, 0), (0, 601, 600, 60), (3, 601, 600, 300), (1, 601, 100, 60), (2, 600, 600, math.inf)],
)
def test_group_has_a_turn_only_after_it_ran_for_longer_than_the_notice(slot, age, remaining, delay):
    assert choose_turn(timing(slot), remaining, NOW - age, NOW) == NOW + delay


@pytest.mark.parametrize(
    ("end", "known_limit", "expected"),
    [
        pytest.param(None, math.inf, True, id="no time limit"),
        pytest.param(NOW + 300, math.inf, False, id="half of the notice remains"),
        pytest.param(NOW + 299, math.inf, True, id="the end is near"),
        pytest.param(NOW + 60, NOW + 60.5, False, id="a late signal"),
        pytest.param(NOW + 60, NOW + 200, True, id="the end has moved"),
    ],
)
def test_time_limit_signal_is_a_preemption_if_the_end_is_unexpectedly_near(end, known_limit, expected):
    requests = [Departure(leave_at=math.inf, limit_at=known_limit), LATER]
    assert suggests_preemption(requests, timing(), end, NOW) is expected


def test_ending_reservation_is_reported_even_if_another_departure_comes_first():
    assert find_ending_reservation([DUE]) == ""
    assert find_ending_reservation([DUE, Departure(leave_at=NOW + 1, reservation="team"), LATER]) == "team"
