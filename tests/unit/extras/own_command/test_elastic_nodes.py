"""Tests of growing a user's command back to more nodes once they are free."""

from __future__ import annotations

import signal
import threading
import time
from dataclasses import replace

import pytest

from launcher.common.events import launcher_log
from launcher.common.events.event_types import GrowEvent
from launcher.common.protocol.exit_causes import Cause, Next
from launcher.config.settings import Settings
from launcher.extras.hooks.saved_files import SaveRecord
from launcher.extras.own_command import elastic_nodes
from launcher.extras.own_command.elastic_nodes import GROW_RETRY_INTERVAL_SECONDS, free_nodes, may_grow
from launcher.extras.own_command.saves import saved_checkpoints
from launcher.node.task_context import TaskContext
from launcher.replica_group.restart_policy import FailureRecord, save_failure
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST

NODES = "\n".join(
    [
        *("main*|w0|alloc|gpu:8", "main*|w1|alloc|gpu:8", "main*|w2|idle|gpu:8", "main*|w3|idle|gpu:8"),
        *("main*|small|idle|gpu:4", "main*|old|idle|gpu:a100:8", "other|w5|idle|gpu:8", "main*|w6|down|gpu:8"),
    ]
)


@pytest.fixture
def context(run: RunDir, fake_run: FakeRun) -> TaskContext:
    """The context of a command that runs on two of at most four nodes."""
    fake_run.on("sinfo", out=f"{NODES}\n")
    fake_run.on("scontrol", "show", "job", "50_0", out="NumNodes=2 ExcNodeList=w3\n")
    fake_run.on("scontrol", "show", "hostnames", "w3", out="w3\n")
    fake_run.on("scontrol", "show", "config", out="PrivateData = none\n")
    fake_run.on("squeue")
    manifest = replace(MANIFEST, nodes_per_group=4, fewest_nodes=2, script="torchrun", python="python")
    return TaskContext(Settings(), run, manifest, 0, ("w0", "w1"), "50_0", Slurm(fake_run))


def test_elastic_job_may_grow_only_if_it_has_node_range_and_is_below_its_maximum(context: TaskContext) -> None:
    assert may_grow(context)
    assert not may_grow(replace(context, nodes=("w0", "w1", "w2", "w3")))
    assert not may_grow(replace(context, manifest=replace(context.manifest, fewest_nodes=4)))


def test_elastic_job_waits_for_retry_interval_before_trying_to_grow_again(
    context: TaskContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slurm may keep refusing to allocate more nodes."""
    launcher_log.record_event(context.run.events(0), GrowEvent(nodes=["w2"]), replica=0)
    assert not may_grow(context)
    later = time.time() + GROW_RETRY_INTERVAL_SECONDS + 1
    monkeypatch.setattr(elastic_nodes.time, "time", lambda: later)
    assert may_grow(context)


def test_elastic_job_does_not_grow_if_checkpoint_requires_current_node_count(context: TaskContext) -> None:
    context.run.lease_dir(0).mkdir(parents=True)
    failure = FailureRecord(
        t=0.0, host="w0", cause=Cause.CRASH, step=0, highest_trained_step=9, checkpoint_nodes=2, next=Next.ELSEWHERE
    )
    save_failure(context.run.lease_dir(0), 1, failure)
    assert not may_grow(context)


def test_elastic_job_grows_only_to_eligible_nodes_that_no_pending_job_needs(
    context: TaskContext, fake_run: FakeRun
) -> None:
    assert free_nodes(context) == ["w2"]
    fake_run.on("squeue", "--all", out="77\n")
    assert free_nodes(context) == []


def test_elastic_job_requests_more_nodes_only_after_next_checkpoint(
    context: TaskContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = iter([20, 20, 20, 30])
    history: list[object] = []

    def latest_save(*args: object) -> SaveRecord:
        step = next(steps)
        history.append(step)
        return SaveRecord(step=step)

    monkeypatch.setattr(elastic_nodes, "POLL_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(saved_checkpoints, "latest_save", latest_save)
    monkeypatch.setattr(elastic_nodes.os, "kill", lambda pid, number: history.append(number))
    elastic_nodes.grow_when_nodes_free(
        context, 2, lambda event: history.append((event.kind, event.fields)), threading.Event()
    )
    assert history == [20, 20, 20, 30, ("grow", {"nodes": ["w2"]}), signal.SIGUSR1]


def test_elastic_job_does_not_grow_if_slurm_hides_other_users_jobs(
    context: TaskContext, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fake_run.on("scontrol", "show", "config", out="PrivateData = accounts,jobs\n")
    steps = iter([20, 30])
    signals: list[int] = []
    monkeypatch.setattr(elastic_nodes, "POLL_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(saved_checkpoints, "latest_save", lambda *args: SaveRecord(step=next(steps)))
    monkeypatch.setattr(elastic_nodes.os, "kill", lambda pid, number: signals.append(number))
    elastic_nodes.grow_when_nodes_free(context, 2, lambda event: None, threading.Event())
    assert signals == []
    assert "not growing to w2: a job hidden by PrivateData=jobs" in capsys.readouterr().out


def test_elastic_job_does_not_grow_to_idle_nodes_outside_its_reservation(
    context: TaskContext, fake_run: FakeRun
) -> None:
    fake_run.on("scontrol", "show", "job", "50_0", out="NumNodes=2 ExcNodeList=w3 Reservation=team\n")
    fake_run.on("sbatch", "--test-only", code=1, err="Requested node configuration is not available")
    assert free_nodes(context) == []
