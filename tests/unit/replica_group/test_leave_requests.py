"""When a replica group must leave its node."""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from launcher.common.exit_causes import CANCELLED_REASON, MOVES, TIME_IS_UP
from launcher.common.system import wait_until
from launcher.replica_group.leave_requests import (
    CANCEL_TIMEOUT_SECONDS,
    LEAVE_TIMEOUT_SECONDS,
    SIGTERM_GRACE_SECONDS,
    LeaveRequests,
    leave_delay_fraction,
    listen_for_preemption,
    prevent_requeue,
)
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun

#: A srun that starts what stands after its flags, and says who that is.
SRUN = """#!/bin/sh
while [ "${1#--}" != "$1" ]; do shift; done
echo $$ > "$STEP"
echo "from the TaskProlog of the site"
exec "$@"
"""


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


def cluster(fake_run: FakeRun, kind: str, seconds: int) -> Slurm:
    fake_run.on("scontrol", "show", "config", out=f"PreemptType             = {kind}\n")
    fake_run.on("scontrol", "--oneliner", "--all", "show", "partition", out=f"PartitionName=idle GraceTime={seconds}\n")
    return Slurm(fake_run)


def test_a_step_hears_that_the_node_is_wanted(
    fake_run: FakeRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "srun").write_text(SRUN)
    (tmp_path / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("STEP", str(tmp_path / "step"))
    heard = threading.Event()

    assert listen_for_preemption(cluster(fake_run, "preempt/partition_prio", 60), "w0", heard.set)

    def step() -> str:
        return (tmp_path / "step").read_text().strip() if (tmp_path / "step").exists() else ""

    assert wait_until(lambda: step() != "", 20.0)
    assert not heard.is_set()
    assert wait_until(lambda: bool(psutil.Process(int(step())).children()), 20.0), "its trap is set"
    os.kill(int(step()), signal.SIGTERM)
    assert heard.wait(20.0)


@pytest.mark.parametrize(("kind", "seconds"), [("preempt/none", 60), ("preempt/partition_prio", 0)])
def test_without_a_grace_time_nothing_listens(fake_run: FakeRun, kind: str, seconds: int) -> None:
    before = threading.active_count()
    assert not listen_for_preemption(cluster(fake_run, kind, seconds), "w0", lambda: None)
    assert threading.active_count() == before


@pytest.mark.parametrize(("others", "stays"), [("afterany:50_*", True), ("afterok:50_*(unfulfilled)", False)])
def test_a_task_that_ends_does_not_start_again_unless_others_wait_for_its_success(
    fake_run: FakeRun, others: str, stays: bool
) -> None:
    fake_run.on("squeue", out=f"{others}\n")
    fake_run.on("scontrol", "update")
    prevent_requeue(Slurm(fake_run), "50_1")
    assert (("scontrol", "update", "JobId=50_1", "Requeue=0") in fake_run.calls) == stays


@pytest.mark.parametrize(("seconds", "leaves"), [(60.0, True), (600.0, False), (None, True)])
def test_the_signal_of_the_time_limit_may_mean_that_the_node_is_wanted(seconds: float | None, leaves: bool) -> None:
    asked = threading.Event()

    def end() -> float | None:
        asked.set()
        return None if seconds is None else time.time() + seconds

    orders = LeaveRequests(1, 600.0, end)
    orders._on_time_limit_signal(signal.SIGUSR2, None)
    assert asked.wait(10.0)
    assert wait_until(lambda: bool(orders.leave_reason()), 5.0 if leaves else 0.2) == leaves
