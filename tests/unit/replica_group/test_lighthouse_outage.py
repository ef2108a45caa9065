"""One launcher sends the alert about a lost lighthouse that allows no takeover, unless the guardian can."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from launcher.config.settings import Settings
from launcher.monitor.diagnosis.findings import Finding
from launcher.node.task_context import TaskContext
from launcher.replica_group import lighthouse_outage
from launcher.replica_group.lighthouse_outage import OutageHandler
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.task import send_outage_alert


@pytest.fixture
def connect(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """A function that makes two launchers connect at each of the given times, and returns the number of alerts."""
    sent: list[Finding] = []
    clock = SimpleNamespace(monotonic=float)
    monkeypatch.setattr(lighthouse_outage, "time", clock)
    monkeypatch.setattr("launcher.monitor.exporters.alerts.send_alert", lambda run, alert: sent.append(alert))
    failures: list[float] = []
    run.groups.mkdir()
    launchers = [
        OutageHandler(TaskContext(Settings(), run, run.manifest(), n, ("w",), "", Slurm()), send_outage_alert, bool)
        for n in (0, 1)
    ]

    def connect_at(*times: float, has_failed: bool = True) -> int:
        for t in times:
            clock.monotonic = t.__float__
            failures[:] = [*failures, t] if has_failed else []
            for launcher in launchers:
                if has_failed:
                    launcher.handle(failures[0])
                else:
                    launcher.reset()
        return len(sent)

    return connect_at


def test_each_outage_of_a_minute_sends_one_alert(connect: Callable[..., int]) -> None:
    assert connect(0, 59) == 0
    connect(60, has_failed=False)
    assert connect(61, 120) == 0
    assert connect(121, 200, 5000) == 1
    connect(5001, has_failed=False)
    assert connect(6000, 6060) == 2


def test_alert_waits_while_a_guardian_on_another_host_is_alive(run: RunDir, connect: Callable[..., int]) -> None:
    heartbeat = run.path / ".guardian.elsewhere.lock"
    heartbeat.touch()
    assert connect(0, 60) == 0
    heartbeat.unlink()
    assert connect(120) == 1


def test_cancelled_run_sends_no_alert(run: RunDir, connect: Callable[..., int]) -> None:
    run.cancel_marker.touch()
    assert connect(0, 60) == 0
