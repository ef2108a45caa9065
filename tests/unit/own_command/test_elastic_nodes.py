"""A command that has lost a node takes another one once it is free."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from launcher.common import launcher_log
from launcher.common.event_types import GrowEvent
from launcher.common.exit_causes import Cause, Next
from launcher.node.task_context import TaskContext
from launcher.own_command import elastic_nodes, saved_checkpoints
from launcher.own_command.elastic_nodes import GROW_RETRY_INTERVAL_SECONDS, free_nodes, may_grow
from launcher.recovery.restarts import FailureRecord, save_failure
from launcher.run import RunDir
from launcher.settings import Settings
from launcher.slurm import Slurm
from launcher.train.hooks.saved_files import SaveRecord
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST

NODES = "\n".join(
    [
        *("main*|w0|alloc|gpu:8", "main*|w1|alloc|gpu:8", "main*|w2|idle|gpu:8", "main*|w3|idle|gpu:8"),
        *("main*|small|idle|gpu:4", "main*|old|idle|gpu:a100:8", "other|w5|idle|gpu:8", "main*|w6|down|gpu:8"),
    ]
)


@pytest.fixture
def place(run: RunDir, fake_run: FakeRun) -> TaskContext:
    """A command with two nodes, which may have four."""
    fake_run.on("sinfo", out=f"{NODES}\n")
    fake_run.on("scontrol", "--oneliner", "show", "job", "50_0", out="ExcNodeList=w3 \n")
    fake_run.on("scontrol", "show", "job", "50_0", out="NumNodes=2\n")
    fake_run.on("scontrol", "show", "hostnames", "w3", out="w3\n")
    fake_run.on("scontrol", "show", "config", out="PrivateData = none\n")
    fake_run.on("squeue")
    manifest = replace(MANIFEST, nodes_per_group=4, fewest_nodes=2, script="torchrun", python="python")
    return TaskContext(Settings(), run, manifest, 0, ("w0", "w1"), "50_0", Slurm(fake_run))


def test_only_a_command_that_may_have_more_nodes_grows(place: TaskContext) -> None:
    assert may_grow(place)
    assert not may_grow(replace(place, nodes=("w0", "w1", "w2", "w3")))
    assert not may_grow(replace(place, manifest=replace(place.manifest, fewest_nodes=4)))


def test_it_does_not_grow_again_and_again_in_vain(place: TaskContext, monkeypatch: pytest.MonkeyPatch) -> None:
    """Slurm may have a reason to give it no more nodes."""
    launcher_log.record_event(place.run.events(0), GrowEvent(nodes=["w2"]), replica=0)
    assert not may_grow(place)
    later = time.time() + GROW_RETRY_INTERVAL_SECONDS + 1
    monkeypatch.setattr(elastic_nodes.time, "time", lambda: later)
    assert may_grow(place)


def test_it_does_not_grow_if_its_checkpoint_needs_this_number_of_nodes(place: TaskContext) -> None:
    place.run.lease_dir(0).mkdir(parents=True)
    failure = FailureRecord(t=0.0, host="w0", cause=Cause.CRASH, step=0, newest=9, nodes_before=2, next=Next.ELSEWHERE)
    save_failure(place.run.lease_dir(0), 1, failure)
    assert not may_grow(place)


def test_nodes_are_free_that_the_job_could_have_and_nobody_waits_for(place: TaskContext, fake_run: FakeRun) -> None:
    assert free_nodes(place) == ["w2"]
    fake_run.on("squeue", "--all", out="77\n")
    assert free_nodes(place) == []


def test_it_leaves_after_its_next_checkpoint(place: TaskContext, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = iter([20, 20, 20, 30])
    signals: list[int] = []
    told: list[tuple[str, Any]] = []
    monkeypatch.setattr(elastic_nodes, "POLL_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(saved_checkpoints, "latest_save", lambda *of: SaveRecord(step=next(steps)))
    monkeypatch.setattr(elastic_nodes.os, "kill", lambda pid, number: signals.append(number))
    note: Callable[..., None] = lambda event: told.append((event.kind, event.fields))  # noqa: E731
    elastic_nodes.grow_when_nodes_free(place, 2, note, threading.Event())
    assert signals == [signal.SIGUSR1]
    assert told == [("grow", {"nodes": ["w2"]})]
    assert list(steps) == []


def test_it_keeps_its_nodes_if_other_users_jobs_are_hidden(
    place: TaskContext, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fake_run.on("scontrol", "show", "config", out="PrivateData = accounts,jobs\n")
    steps = iter([20, 30])
    signals: list[int] = []
    monkeypatch.setattr(elastic_nodes, "POLL_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(saved_checkpoints, "latest_save", lambda *of: SaveRecord(step=next(steps)))
    monkeypatch.setattr(elastic_nodes.os, "kill", lambda pid, number: signals.append(number))
    elastic_nodes.grow_when_nodes_free(place, 2, lambda event: None, threading.Event())
    assert signals == []
    assert "not growing to w2: a job hidden by PrivateData=jobs" in capsys.readouterr().out


def test_idle_nodes_outside_the_jobs_reservation_are_not_free(place: TaskContext, fake_run: FakeRun) -> None:
    fake_run.on("scontrol", "show", "job", "50_0", out="NumNodes=2 Reservation=team\n")
    fake_run.on("sbatch", "--test-only", code=1, err="Requested node configuration is not available")
    assert free_nodes(place) == []
