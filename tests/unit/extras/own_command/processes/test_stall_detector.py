"""The stall detector reports a hung command, and never a command that is doing any kind of work."""

from __future__ import annotations

import math
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from launcher.common.protocol.hang_timeouts import HANG_TIMEOUT_SECONDS
from launcher.common.system import wait_until
from launcher.extras.own_command.processes import stall_detector
from launcher.extras.own_command.processes.command_process import CommandProcess
from launcher.node.hangs.blamed_rank import CollectiveCall, RankSnapshot, StackFrame
from launcher.node.hangs.blocking_ranks import LoggedProgress
from launcher.node.hangs.rank_stacks import bytes_written

HUNG_RANK = RankSnapshot(
    rank=0, calls=[CollectiveCall("0", 7, "all_reduce")], stack=[StackFrame(file="train.py", line=7, function="main")]
)


class FakeClock:
    """Replaces the detector's clocks and its stop event, so that hours of polling take no time."""

    def __init__(self, end: float, suspended: tuple[float, float] = (0.0, 0.0)) -> None:
        self.now = 0.0
        self._end, self._suspended = end, suspended

    def time(self) -> float:
        return self.now

    monotonic = time

    def wait(self, seconds: float) -> bool:
        self.now += seconds + 0.001
        if self._suspended[0] < self.now < self._suspended[1]:
            self.now = self._suspended[1]
        return self.now > self._end


@dataclass
class Watch:
    """The times at which the detector acted."""

    reads: list[float] = field(default_factory=list)
    inspections: list[float] = field(default_factory=list)
    reports: list[float] = field(default_factory=list)
    restart: float | None = None


def watch(
    timeout: float,
    *,
    last_step: float = 0.0,
    works_until: float = 0.0,
    works: Callable[[int], RankSnapshot] = lambda count: replace(HUNG_RANK, written=count),
    skew: float = 0.0,
    suspended: tuple[float, float] = (0.0, 0.0),
) -> Watch:
    """Watch ranks for 5,000 s. They train until ``last_step``, and one then works silently until ``works_until``."""
    clock, result = FakeClock(5000.0, suspended), Watch()

    def read_progress() -> LoggedProgress:
        result.reads.append(clock.now)
        return LoggedProgress(min(clock.now, last_step), min(clock.now, last_step) + skew)

    def inspect_ranks(with_stacks: bool) -> list[RankSnapshot]:
        result.inspections.append(clock.now)
        return [HUNG_RANK, works(int(1000 * min(clock.now, works_until)))]

    with mock.patch.object(stall_detector, "time", clock):
        if stall_detector.watch_for_stall(
            inspect_ranks, read_progress, timeout, lambda: result.reports.append(clock.now), clock
        ):
            result.restart = clock.now
    return result


@pytest.mark.parametrize("timeout", [10, 120, 900, 3600])
def test_stall_detector_restarts_hung_ranks_at_most_five_percent_later_than_timeout(timeout: float) -> None:
    for hung_at in range(500, 620, 7):
        after_step = watch(timeout, last_step=hung_at)
        after_silent_work = watch(timeout, last_step=100, works_until=hung_at)
        for result in (after_step, after_silent_work):
            assert timeout <= result.restart - hung_at <= 1.05 * timeout


@pytest.mark.parametrize(("timeout", "interval"), [(120, 24), (900, 60)])
def test_stall_detector_reads_logs_at_most_once_per_interval_and_again_just_before_restart(
    timeout: float, interval: float
) -> None:
    result = watch(timeout, last_step=1000)
    assert result.reads[-1] == result.restart
    assert min(after - before for before, after in pairwise(result.reads[:-1])) >= interval


def test_stall_detector_does_not_inspect_ranks_that_complete_steps() -> None:
    result = watch(120, last_step=math.inf)
    assert (result.inspections, result.reports, result.restart) == ([], [], None)


def test_stall_detector_does_not_restart_if_step_completes_just_before_timeout() -> None:
    clock = FakeClock(200.0)
    with mock.patch.object(stall_detector, "time", clock):
        assert not stall_detector.watch_for_stall(
            lambda with_stacks: [HUNG_RANK],
            lambda: LoggedProgress(0, 10.0) if clock.now < 129.9 else LoggedProgress(1, 129.9),
            120,
            pytest.fail,
            clock,
        )


@pytest.mark.parametrize("skew", [-3600.0, 3600.0])
def test_skewed_step_timestamp_never_shortens_stall_timeout(skew: float) -> None:
    assert 120 <= watch(120, last_step=500, skew=skew).restart - 500 <= 120 + 24 + 1


def test_stall_detector_does_not_count_time_while_job_is_suspended_toward_timeout() -> None:
    assert watch(900, last_step=100, suspended=(400, 3000)).restart > 3400


@pytest.mark.parametrize("timeout", [900, 0])
def test_stall_detector_reports_stall_once_and_then_restarts_unless_timeout_is_zero(timeout: float) -> None:
    result = watch(timeout, last_step=100)
    (reported_at,) = result.reports
    assert 100 + HANG_TIMEOUT_SECONDS <= reported_at < 1000
    assert (result.restart is None) == (timeout == 0)


@pytest.mark.parametrize(
    "works",
    [
        lambda count: replace(HUNG_RANK, stack=[StackFrame(file="train.py", line=count, function="validate")]),
        lambda count: replace(HUNG_RANK, calls=[CollectiveCall("0", count, "all_reduce")]),
        lambda count: replace(HUNG_RANK, written=count),
        lambda count: replace(HUNG_RANK, busy_polls=count),
    ],
    ids=["line", "collective", "bytes written", "child processes"],
)
def test_stall_detector_does_not_restart_while_one_rank_is_active(works: Callable[[int], RankSnapshot]) -> None:
    assert watch(120, works_until=math.inf, works=works).restart is None


def test_bytes_written_counts_file_writes_of_live_process_and_is_zero_after_exit(tmp_path: Path) -> None:
    """The detector compares whole MiB, so occasional log lines and a hung rank's responses do not count as activity."""
    code = "import sys, time; open('file', 'wb').write(bytes(3 << 20)); print(flush=True); time.sleep(60)"
    with subprocess.Popen([sys.executable, "-c", code], cwd=tmp_path, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert bytes_written(process.pid) >> 20 == 3
        process.kill()
    assert bytes_written(process.pid) == 0


def test_child_cpu_seconds_includes_busy_subprocess_of_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    """A subprocess may prepare data or evaluate the model while the ranks wait."""
    command = CommandProcess.__new__(CommandProcess)
    with subprocess.Popen(["bash", "-c", "(while :; do :; done) & read; kill $!"], stdin=subprocess.PIPE) as rank:
        monkeypatch.setattr(command, "_live_processes", lambda: [SimpleNamespace(pid=rank.pid)])
        assert wait_until(lambda: command._child_cpu_seconds() > 0.1, 20)
        rank.communicate(b"\n")
