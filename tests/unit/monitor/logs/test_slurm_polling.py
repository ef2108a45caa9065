"""What Slurm says of a run, and what follows from that."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from launcher.common.errors import BlindError
from launcher.common.system import wait_until
from launcher.lighthouse import Address, LighthouseDir
from launcher.lighthouse.relay import Relay
from launcher.monitor.display.follow import print_status
from launcher.monitor.logs import slurm_polling
from launcher.monitor.logs.event_stream import EventSource
from launcher.monitor.logs.slurm_polling import events_from_status
from launcher.monitor.state.event_handlers import apply_event
from launcher.monitor.state.group_state import GroupState
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from launcher.monitor.watcher import Watcher
from launcher.run import RunDir
from launcher.slurm import Slurm
from tests.support.events import add_quorum, array_task, slurm_nodes, squeue_line, training_state
from tests.support.fake_commands import FakeRun


@contextmanager
def watching(ask: Callable[[float], ClusterStatus]) -> Iterator[Callable[[], Snapshot]]:
    """Looks at a run that trains, of which Slurm says this, and returns what is known then."""
    with Watcher(EventSource(), training_state(), query_status=ask) as watcher:

        def look() -> Snapshot:
            watcher._poll_slurm(wait=True)
            return watcher.snapshot()

        yield look


def test_a_blind_monitor_does_not_look_healthy(run_with_lost_group: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", code=1, err="Unable to contact slurm controller")
    said: list[str] = []
    with Watcher.for_run(run_with_lost_group, Slurm(fake_run)) as watcher:
        assert print_status(watcher, echo=said.append, as_json=True) == BlindError.exit_code

    findings = {finding["kind"]: finding for finding in json.loads("\n".join(said))["findings"]}
    assert findings["monitor_blind"]["severity"] == "critical"
    assert "Unable to contact" in findings["monitor_blind"]["message"]
    assert "lighthouse_lost" in findings, "it is asked all the same"


def test_slurm_may_be_away_for_a_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody is told that, and what was wrong before is not told again later."""
    monkeypatch.setattr("launcher.monitor.watcher.POLL_INTERVAL_SECONDS", 0.0)
    held = ClusterStatus(jobs=[array_task(1, "PENDING", "JobHeldUser")])
    answers = [held, ClusterStatus(problem="timeout")]

    def findings_of_slurm() -> set[str]:
        return {"held_by_slurm", "monitor_blind"} & {finding.kind for finding in watcher.update_findings()}

    def look(*, is_blind: bool) -> bool:
        watcher.poll()
        return ("Slurm" in watcher.read_errors) is is_blind and bool(findings_of_slurm())

    with Watcher(EventSource(), training_state(), query_status=lambda seconds: answers[0]) as watcher:
        assert wait_until(lambda: look(is_blind=False), 10)
        del answers[0]
        assert wait_until(lambda: look(is_blind=True), 10)
        assert findings_of_slurm() == {"held_by_slurm"}

        monkeypatch.setattr("launcher.monitor.watcher.READ_ERROR_GRACE_SECONDS", 0.0)
        assert findings_of_slurm() == {"monitor_blind"}


def test_what_slurm_said_is_part_of_the_story_later(run_with_lost_group: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", out=squeue_line("PENDING", "BeginTime"))
    with Watcher.for_run(run_with_lost_group, Slurm(fake_run)) as watcher:
        watcher.event_log_path = run_with_lost_group.guardian_events
        told = [notice.text for _ in range(3) for notice in watcher.poll(final=True)]
    assert told.count("replica 1 requeued by Slurm, waiting (BeginTime)") == 1

    with Watcher.for_run(run_with_lost_group) as later:
        later.poll(final=True)
        assert later.state.groups[1].state is GroupState.REQUEUED
        assert later.state.incidents == watcher.state.incidents
    assert later.state.incidents[0].why == "node unreachable"


def test_the_lighthouse_is_asked_where_it_is_now(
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


def test_files_that_are_away_do_not_end_who_looks(recorded_run: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", out=squeue_line("RUNNING"))
    recorded_run.manifest_path.unlink()
    answer = slurm_polling.query_cluster_status(recorded_run, Slurm(fake_run))
    assert (len(answer.jobs) > 0, answer.lighthouse_error) == (True, "")


def test_a_disk_is_tested_beside_the_folder_that_every_node_lists(
    recorded_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile._O_TMPFILE_WORKS", False)  # as on NFS, where a temporary file has a name at first
    fake_run.on("squeue", out="")
    recorded_run.groups.mkdir(exist_ok=True)
    os.utime(recorded_run.path, (1, 1))
    slurm_polling.query_cluster_status(recorded_run, Slurm(fake_run))
    assert recorded_run.path.stat().st_mtime == 1


def test_a_lighthouse_is_away_if_it_is_silent_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its supervisor starts it again sooner."""
    seen = []
    with watching(lambda seconds: ClusterStatus(lighthouse_error="refuses")) as look:
        for now in (100.0, 115.0, 125.0):
            monkeypatch.setattr("time.time", lambda now=now: now)
            seen.append(bool(look().lighthouse_error))
    assert seen == [False, False, True]


def test_after_a_full_disk_the_events_of_a_minute_are_not_written_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr("time.time", lambda: now[0])
    answers = iter([ClusterStatus(disk_error="No space left on device"), *[ClusterStatus()] * 4])
    with watching(lambda seconds: next(answers)) as look:
        seen = []
        for seconds in (0, 9, 9, 9, 9):
            now[0] += seconds
            seen.append(look().may_lack_events)
    assert seen == [True, True, True, True, False]


def test_a_node_that_falls_silent_after_the_end_of_a_group_has_not_caused_it() -> None:
    state = training_state()
    add_quorum(state, 112.0, 0, step=20)
    silent = ClusterStatus(113.0, nodes=slurm_nodes(2, w1="mix*"))
    assert [event.get("silent") for event in events_from_status(state, silent)] == [True]
    state.incidents[0].ended_at = 111.0
    assert list(events_from_status(state, silent)) == []


def test_a_task_in_the_queue_is_news_if_its_group_has_run() -> None:
    state = training_state()
    waits = ClusterStatus(113.0, jobs=[array_task(1, "PENDING", "BeginTime"), array_task(2, "PENDING", "Resources")])
    assert [(event.kind, event.replica) for event in events_from_status(state, waits)] == [("queued", 1)]


def test_a_group_that_slurm_has_suspended_is_preempted() -> None:
    state = training_state()
    stopped = ClusterStatus(queried_at=112.0, jobs=[array_task(0, "RUNNING"), array_task(1, "SUSPENDED")])
    assert list(events_from_status(state, stopped)) == [], "the others have not missed it yet"
    add_quorum(state, 113.0, 0, step=20)
    (event,) = events_from_status(state, stopped)
    assert event.replica == 1
    apply_event(state, event)
    assert state.incidents[0].why == "preempted"
    assert list(events_from_status(state, stopped)) == []
