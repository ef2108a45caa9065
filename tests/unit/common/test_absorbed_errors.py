"""Errors that a long-running process survives are logged, with a rate limit."""

from __future__ import annotations

import pytest

from launcher.common import absorbed_errors
from launcher.common.absorbed_errors import LOG_INTERVAL_SECONDS, absorb
from launcher.guardian.guardian import Guardian
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.bad_nodes import NodeFailureLog
from launcher.tracking.watcher import Watcher
from tests.support.fake_commands import FakeRun


@pytest.fixture(autouse=True)
def _empty_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(absorbed_errors, "_history", {})


def fail(*arguments: object) -> None:
    raise OSError("disk full")


def test_absorb_context_manager_logs_repeated_error_once_per_interval_with_count(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for now in 0.0, 1.0, 2.0, LOG_INTERVAL_SECONDS + 1:
        monkeypatch.setattr("time.monotonic", lambda now=now: now)
        with absorb("save", OSError):
            fail()
    first, second = capsys.readouterr().err.splitlines()
    assert first.endswith("could not save: OSError: disk full")
    assert second.endswith("disk full (2 more since the previous message)")


def test_absorb_context_manager_propagates_unlisted_exception_types() -> None:
    with pytest.raises(OSError, match="disk full"), absorb("save", KeyError):
        fail()


def test_guardian_logs_repeated_error_once_and_continues(
    run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(NodeFailureLog, "run_once", fail)
    with Guardian.acquire_for_run(run, Slurm(fake_run)) as guardian, Watcher.for_run(run) as watcher:
        for _ in range(3):
            guardian.run_once(watcher)
    assert capsys.readouterr().err.count("could not record the node failures: OSError: disk full") == 1


def test_watcher_logs_malformed_event_and_continues(run: RunDir, capsys: pytest.CaptureFixture[str]) -> None:
    run.events(0).write_text(
        '{"t":100,"kind":"commit","replica":0}\n{"t":101,"kind":"launch","replica":0,"attempt":1,"host":"w"}\n'
    )
    with Watcher.for_run(run) as watcher:
        assert 101 in [notice.t for notice in watcher.poll(final=True)]
    assert "could not apply a commit event: TypeError" in capsys.readouterr().err
