"""Tests of the signals and requests that make a replica group leave its node."""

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

from launcher.common.protocol.exit_causes import CANCELLED_REASON, MOVES, TIME_IS_UP
from launcher.common.protocol.leave_order import leave_delay_fraction
from launcher.common.system import wait_until
from launcher.replica_group.leave_decision import (
    CANCEL_TIMEOUT_SECONDS,
    LEAVE_TIMEOUT_SECONDS,
    SIGTERM_GRACE_SECONDS,
    Cancellation,
    Departure,
)
from launcher.replica_group.leave_requests import LeaveRequests, listen_for_preemption, prevent_restart_after_preemption
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun

#: A fake srun that records its PID and executes the command after its flags.
FAKE_SRUN = """#!/bin/sh
while [ "${1#--}" != "$1" ]; do shift; done
echo $$ > "$STEP"
echo "from the TaskProlog of the site"
exec "$@"
"""


def no_time_limit() -> float:
    return math.inf


@pytest.fixture
def leave_requests() -> Iterator[LeaveRequests]:
    """Yield the leave requests of a group with running ranks, with the signal handlers installed."""
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
    previous_handlers = {number: signal.getsignal(number) for number in numbers}
    requests = LeaveRequests(leave_slot=0, notice=0.0, query_end_time=no_time_limit)
    requests.install_signal_handlers()
    requests.has_running_ranks = True
    yield requests
    for number, handler in previous_handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("number", "reason", "timeout"),
    [
        (signal.SIGTERM, "SIGTERM", SIGTERM_GRACE_SECONDS),
        (signal.SIGUSR1, MOVES, LEAVE_TIMEOUT_SECONDS),
        (signal.SIGUSR2, TIME_IS_UP, LEAVE_TIMEOUT_SECONDS),
    ],
)
def test_signal_sent_to_launcher_determines_group_leave_reason_and_timeout(
    leave_requests: LeaveRequests, number: int, reason: str, timeout: float
) -> None:
    assert leave_requests.leave_reason() == ""
    os.kill(os.getpid(), number)
    assert (leave_requests.leave_reason(), leave_requests.leave_timeout()) == (reason, timeout)


def test_run_cancellation_sets_leave_reason_and_cancel_timeout(leave_requests: LeaveRequests) -> None:
    leave_requests.add(Cancellation())
    assert (leave_requests.leave_reason(), leave_requests.leave_timeout()) == (CANCELLED_REASON, CANCEL_TIMEOUT_SECONDS)


def test_earlier_time_limit_notice_gives_longer_leave_timeout() -> None:
    for replica, notice, timeout in ((0, 600.0, 540.0), (1, 600.0, LEAVE_TIMEOUT_SECONDS), (1, 3600.0, 1440.0)):
        requests = LeaveRequests(leave_slot=replica, notice=notice, query_end_time=no_time_limit)
        requests.add(Departure(leave_at=0.0))
        assert requests.leave_timeout() == pytest.approx(timeout)


def test_launcher_exits_immediately_on_sigterm_if_no_ranks_are_running(leave_requests: LeaveRequests) -> None:
    leave_requests.has_running_ranks = False
    with pytest.raises(SystemExit) as stop:
        signal.raise_signal(signal.SIGTERM)
    assert stop.value.code == 128 + signal.SIGTERM


def test_task_that_leaves_before_scancel_replies_and_then_waits_for_the_signal(leave_requests: LeaveRequests) -> None:
    replies = []

    def scale_down() -> None:
        replies.append(leave_requests.leave_before_scancel())
        os.kill(os.getpid(), signal.SIGINT)

    thread = threading.Thread(target=scale_down)
    thread.start()
    assert wait_until(lambda: leave_requests.leave_reason() == "SIGTERM", 10.0)
    assert not replies
    leave_requests.wait_for_expected_scancel()
    assert (replies, leave_requests.stop_signal) == ([True], signal.SIGINT)
    thread.join(10.0)


def test_time_limit_leave_order_has_even_groups_first_then_group_0_then_odd_groups() -> None:
    order = sorted(range(6), key=leave_delay_fraction)
    assert order == [2, 4, 0, 3, 5, 1]
    assert leave_delay_fraction(0) > leave_delay_fraction(2), (
        "otherwise no group would detect that all groups are leaving, and save"
    )


def slurm_with_preemption(fake_run: FakeRun, kind: str, seconds: int) -> Slurm:
    fake_run.on("scontrol", "show", "config", out=f"PreemptType             = {kind}\n")
    fake_run.on("scontrol", "--oneliner", "--all", "show", "partition", out=f"PartitionName=idle GraceTime={seconds}\n")
    return Slurm(fake_run)


@pytest.mark.parametrize("signaled_first", ["shell", "sleep"])
def test_preemption_listener_fires_when_its_slurm_step_gets_sigterm(
    signaled_first: str, fake_run: FakeRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "srun").write_text(FAKE_SRUN)
    (tmp_path / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("STEP", str(tmp_path / "step"))
    preempted = threading.Event()

    assert listen_for_preemption(slurm_with_preemption(fake_run, "preempt/partition_prio", 60), "w0", preempted.set)

    def step_pid() -> str:
        return (tmp_path / "step").read_text().strip() if (tmp_path / "step").exists() else ""

    assert wait_until(lambda: step_pid() != "", 20.0)
    assert not preempted.is_set()
    shell = psutil.Process(int(step_pid()))
    assert wait_until(lambda: [child.name() for child in shell.children()] == ["sleep"], 20.0), (
        "the step did not install its signal trap"
    )
    victim = shell if signaled_first == "shell" else shell.children()[0]
    victim.terminate()
    assert preempted.wait(20.0)


@pytest.mark.parametrize(("kind", "seconds"), [("preempt/none", 60), ("preempt/partition_prio", 0)])
def test_preemption_listener_is_not_started_if_preemption_is_disabled_or_grace_time_is_zero(
    fake_run: FakeRun, kind: str, seconds: int
) -> None:
    before = threading.active_count()
    assert not listen_for_preemption(slurm_with_preemption(fake_run, kind, seconds), "w0", lambda: None)
    assert threading.active_count() == before


@pytest.mark.parametrize(
    ("dependency", "is_requeue_disabled"), [("afterany:50_*", True), ("afterok:50_*(unfulfilled)", False)]
)
def test_prevent_requeue_disables_requeue_unless_another_job_has_afterok_dependency_on_it(
    fake_run: FakeRun, dependency: str, is_requeue_disabled: bool
) -> None:
    fake_run.on("squeue", out=f"{dependency}\n")
    fake_run.on("scontrol", "update")
    prevent_restart_after_preemption(Slurm(fake_run), "50_1")
    assert (("scontrol", "update", "JobId=50_1", "Requeue=0") in fake_run.calls) == is_requeue_disabled


@pytest.mark.parametrize(("seconds", "leaves"), [(60.0, True), (600.0, False), (None, True)])
def test_time_limit_signal_causes_immediate_leave_if_end_time_is_near_or_unknown(
    seconds: float | None, leaves: bool
) -> None:
    queried = threading.Event()

    def query_end_time() -> float | None:
        queried.set()
        return None if seconds is None else time.time() + seconds

    requests = LeaveRequests(1, 600.0, query_end_time)
    requests._on_time_limit_signal(signal.SIGUSR2, None)
    assert queried.wait(10.0)
    assert wait_until(lambda: bool(requests.leave_reason()), 5.0 if leaves else 0.2) == leaves
