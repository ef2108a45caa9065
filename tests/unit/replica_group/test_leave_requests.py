"""When a replica group must leave its node."""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Iterator

import pytest

from launcher.common.exit_causes import CANCELLED_REASON, MOVES, TIME_IS_UP
from launcher.replica_group.leave_requests import (
    CANCEL_TIMEOUT_SECONDS,
    LEAVE_TIMEOUT_SECONDS,
    SIGTERM_GRACE_SECONDS,
    LeaveRequests,
    leave_delay_fraction,
)


def far_away() -> float:
    return math.inf


@pytest.fixture
def orders() -> Iterator[LeaveRequests]:
    """Of a group whose ranks run."""
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
    before = {number: signal.getsignal(number) for number in numbers}
    made = LeaveRequests(replica=0, notice=0.0, query_end_time=far_away)
    made.install_signal_handlers()
    made.has_running_ranks = True
    yield made
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("number", "why", "patience"),
    [
        (signal.SIGTERM, "SIGTERM", SIGTERM_GRACE_SECONDS),
        (signal.SIGUSR1, MOVES, LEAVE_TIMEOUT_SECONDS),
        (signal.SIGUSR2, TIME_IS_UP, LEAVE_TIMEOUT_SECONDS),
    ],
)
def test_a_signal_says_why_a_group_leaves(orders: LeaveRequests, number: int, why: str, patience: float) -> None:
    assert orders.leave_reason() == ""
    os.kill(os.getpid(), number)
    assert (orders.leave_reason(), orders.leave_timeout()) == (why, patience)


def test_the_last_checkpoint_of_a_cancelled_run_may_take_long(orders: LeaveRequests) -> None:
    orders.run_is_cancelled = True
    assert (orders.leave_reason(), orders.leave_timeout()) == (CANCELLED_REASON, CANCEL_TIMEOUT_SECONDS)


def test_whoever_is_told_of_the_time_limit_earlier_has_more_time_to_save() -> None:
    for replica, notice, patience in ((0, 600.0, 540.0), (1, 600.0, LEAVE_TIMEOUT_SECONDS), (1, 3600.0, 1440.0)):
        orders = LeaveRequests(replica=replica, notice=notice, query_end_time=far_away)
        orders._leave_at = 0.0
        assert orders.leave_timeout() == pytest.approx(patience)


def test_without_ranks_a_task_ends_at_once(orders: LeaveRequests) -> None:
    orders.has_running_ranks = False
    with pytest.raises(SystemExit) as stop:
        signal.raise_signal(signal.SIGTERM)
    assert stop.value.code == 128 + signal.SIGTERM


def test_when_time_is_up_some_groups_stay_until_the_others_are_back() -> None:
    order = sorted(range(6), key=leave_delay_fraction)
    assert order == [2, 4, 0, 3, 5, 1]
    assert leave_delay_fraction(0) > leave_delay_fraction(2), "or nobody would know that all leave, and save"
