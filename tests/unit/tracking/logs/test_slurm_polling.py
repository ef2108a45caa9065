"""Tests of polling Slurm and the lighthouse, and of the events derived from their status."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from launcher.common.errors import QueryError
from launcher.common.system import wait_until
from launcher.lighthouse import Address, LighthouseDir
from launcher.lighthouse.relay import Relay
from launcher.monitor.diagnosis.live_findings import LiveFindings
from launcher.monitor.display.follow import print_status
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.logs import slurm_polling
from launcher.tracking.logs.event_stream import EventSource
from launcher.tracking.logs.slurm_polling import events_from_status
from launcher.tracking.state.event_handlers import apply_event
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from launcher.tracking.status_poller import StatusPoller
from launcher.tracking.watcher import Watcher
from tests.support.events import (
    add_commits,
    add_event,
    add_quorum,
    array_task,
    slurm_nodes,
    squeue_line,
    training_state,
)
from tests.support.fake_commands import FakeRun


@contextmanager
def polling_watcher(query_status: Callable[[float], ClusterStatus]) -> Iterator[Callable[[], Snapshot]]:
    """Yield a function that polls the status of a training run with ``query_status`` and returns a snapshot."""
    with Watcher(EventSource(), training_state(), StatusPoller(query_status)) as watcher:

        def poll() -> Snapshot:
            watcher._poll_slurm(wait=True)
            return watcher.snapshot()

        yield poll


def test_unreachable_slurm_produces_critical_monitor_blind_finding(
    run_with_lost_group: RunDir, fake_run: FakeRun
) -> None:
    fake_run.on("squeue", code=1, err="Unable to contact slurm controller")
    output: list[str] = []
    with Watcher.for_run(run_with_lost_group, Slurm(fake_run)) as watcher:
        assert print_status(watcher, echo=output.append, as_json=True) == QueryError.exit_code

    findings = {finding["kind"]: finding for finding in json.loads("\n".join(output))["findings"]}
    assert findings["monitor_blind"]["severity"] == "critical"
    assert "Unable to contact" in findings["monitor_blind"]["message"]
    assert "lighthouse_lost" in findings, "the lighthouse must still be probed"


def test_slurm_outage_replaces_earlier_findings_with_monitor_blind_only_after_grace_period(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Clearing the earlier findings would cause them to be reported again after the outage."""
    held = ClusterStatus(jobs=[array_task(1, "PENDING", "JobHeldUser")])
    responses = [held, ClusterStatus(problem="timeout")]

    def slurm_findings() -> set[str]:
        return {"held_by_slurm", "monitor_blind"} & {finding.kind for finding in live_findings.update()}

    def poll(*, is_blind: bool) -> bool:
        watcher.poll()
        return ("Slurm" in watcher.read_errors) is is_blind and bool(slurm_findings())

    with Watcher(EventSource(), training_state(), StatusPoller(lambda seconds: responses[0], 0.0)) as watcher:
        live_findings = LiveFindings(watcher)
        assert wait_until(lambda: poll(is_blind=False), 10)
        del responses[0]
        assert wait_until(lambda: poll(is_blind=True), 10)
        assert slurm_findings() == {"held_by_slurm"}

        monkeypatch.setattr("launcher.tracking.watcher.READ_ERROR_GRACE_SECONDS", 0.0)
        assert slurm_findings() == {"monitor_blind"}


def test_slurm_events_are_logged_once_and_replayed_by_later_watcher(
    run_with_lost_group: RunDir, fake_run: FakeRun
) -> None:
    fake_run.on("squeue", out=squeue_line("PENDING", "BeginTime"))
    with Watcher.for_run(
        run_with_lost_group, Slurm(fake_run), event_log=run_with_lost_group.guardian_events
    ) as watcher:
        notices = [notice.text for _ in range(3) for notice in watcher.poll(final=True)]
    assert notices.count("replica 1 requeued by Slurm, waiting (BeginTime)") == 1

    with Watcher.for_run(run_with_lost_group) as later:
        later.poll(final=True)
        assert later.state.groups[1].state is GroupState.REQUEUED
        assert later.state.incidents == watcher.state.incidents
    assert later.state.incidents[0].why == "node unreachable"


def test_lighthouse_probe_uses_published_address_and_detects_another_program_on_its_port(
    recorded_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slurm_polling, "status_problem", lambda url: f"{url} refuses")
    fake_run.on("squeue", out=squeue_line("RUNNING"))
    folder = LighthouseDir.for_run(recorded_run, recorded_run.manifest())
    folder.path.mkdir(parents=True)
    url = f"http://127.0.0.1:{Relay(lambda: None, name='ours').port}"
    moved = Address(url=url, pid=1, identity="", host="other", user="me")
    folder.publish(moved, "ours")
    assert slurm_polling.query_cluster_status(recorded_run, Slurm(fake_run)).lighthouse_error == f"{url} refuses"
    folder.publish(moved, "killed")
    assert (
        "another program is using its port"
        in slurm_polling.query_cluster_status(recorded_run, Slurm(fake_run)).lighthouse_error
    )


def test_cluster_status_query_survives_missing_manifest(recorded_run: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", out=squeue_line("RUNNING"))
    recorded_run.manifest_path.unlink()
    status = slurm_polling.query_cluster_status(recorded_run, Slurm(fake_run))
    assert (len(status.jobs) > 0, status.lighthouse_error) == (True, "")


def test_checking_for_full_disk_leaves_run_directory_mtime_unchanged(
    recorded_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile._O_TMPFILE_WORKS", False)  # As on NFS, where a temporary file briefly has a name.
    fake_run.on("squeue", out="")
    recorded_run.groups.mkdir(exist_ok=True)
    os.utime(recorded_run.path, (1, 1))
    slurm_polling.query_cluster_status(recorded_run, Slurm(fake_run))
    assert recorded_run.path.stat().st_mtime == 1


def test_lighthouse_error_is_reported_only_after_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    """The supervisor restarts a failed lighthouse within that period."""
    results = []
    with polling_watcher(lambda seconds: ClusterStatus(lighthouse_error="refuses")) as poll:
        for now in (100.0, 115.0, 125.0):
            monkeypatch.setattr("time.time", lambda now=now: now)
            results.append(bool(poll().lighthouse_error))
    assert results == [False, False, True]


def test_watcher_flags_events_as_possibly_missing_for_a_while_after_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr("time.time", lambda: now[0])
    responses = iter([ClusterStatus(disk_error="No space left on device"), *[ClusterStatus()] * 4])
    with polling_watcher(lambda seconds: next(responses)) as poll:
        results = []
        for seconds in (0, 9, 9, 9, 9):
            now[0] += seconds
            results.append(poll().may_lack_events)
    assert results == [True, True, True, True, False]


def test_unresponsive_node_of_lost_group_produces_event_only_if_group_did_not_exit_first() -> None:
    state = training_state()
    add_quorum(state, 112.0, 0, step=20)
    silent = ClusterStatus(113.0, nodes=slurm_nodes(2, w1="mix*"))
    assert [event.get("silent") for event in events_from_status(state, silent)] == [True]
    state.incidents[0].ended_at = 111.0
    assert list(events_from_status(state, silent)) == []


def test_pending_slurm_task_produces_queued_event_only_if_its_group_ran_before() -> None:
    state = training_state()
    status = ClusterStatus(113.0, jobs=[array_task(1, "PENDING", "BeginTime"), array_task(2, "PENDING", "Resources")])
    assert [(event.kind, event.replica) for event in events_from_status(state, status)] == [("queued", 1)]


def test_harmless_suspension_does_not_explain_a_later_loss():
    state = training_state()
    (event,) = events_from_status(state, ClusterStatus(queried_at=112.0, jobs=[array_task(1, "SUSPENDED")]))
    apply_event(state, event)
    add_commits(state, 125.0, 20, 0, 1)
    add_quorum(state, 126.0, 0, step=21)
    assert state.incidents[0].why == "unknown"


def test_group_suspended_by_slurm_is_reported_as_preempted_only_after_it_leaves_quorum() -> None:
    state = training_state()
    status = ClusterStatus(queried_at=112.0, jobs=[array_task(0, "RUNNING"), array_task(1, "SUSPENDED")])
    (event,) = events_from_status(state, status)
    assert event.replica == 1
    apply_event(state, event)
    assert not state.incidents, "the group is still in the quorum"
    assert list(events_from_status(state, status)) == []
    add_quorum(state, 150.0, 0, step=20)
    assert state.incidents[0].why == "preempted"
    assert state.incidents[0].first_symptom_at == state.incidents[0].last_commit < 112.0
    assert list(events_from_status(state, status)) == []


@pytest.mark.parametrize(("drill_time", "is_drill"), [(112.9, True), (113.1, False)])
def test_drill_that_is_read_after_slurm_reported_its_loss_still_explains_it(drill_time, is_drill):
    state = training_state()
    for event in events_from_status(state, ClusterStatus(113.0, jobs=[array_task(1, "PENDING", "BeginTime")])):
        apply_event(state, event)
    add_event(state, drill_time, "drill", 1, does="take its node down", loses=True)
    assert state.incidents[0].is_drill is is_drill
    assert (1 in state.pending_drills) is not is_drill
