"""Tests of a replica group's launcher loop, with fake ranks."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.common.compiler import MISSING_COMPILER
from launcher.common.errors import KitError, QueryError
from launcher.common.events import Event, append_events, launcher_log
from launcher.common.events.event_types import (
    CheckpointEvent,
    CommitEvent,
    EndEvent,
    ExitEvent,
    LaunchEvent,
    LeaveEvent,
    QuorumEvent,
    ReadyEvent,
    StartEvent,
    WeightsEvent,
)
from launcher.common.protocol.exit_causes import TIME_IS_UP, Cause, ExitInfo, Next
from launcher.config.setting_layers import read_task_settings
from launcher.extras.hooks.saved_files import SaveRecord
from launcher.extras.own_command import attempt_results, watchers, workloads
from launcher.extras.own_command.processes import stall_detector
from launcher.lighthouse.client import parse_url
from launcher.lighthouse.registry import LighthouseDir
from launcher.node import health_check
from launcher.node.exit_diagnosis import Failure
from launcher.node.hangs.blamed_rank import CollectiveCall, RankSnapshot, StackFrame, WaitTarget
from launcher.node.launch_spec import LaunchSpec
from launcher.node.task_context import TaskContext
from launcher.replica_group import (
    attempt,
    launcher_loop,
    lighthouse_link,
    restart_policy,
    task_requeue,
    trainer_workload,
)
from launcher.replica_group.outcomes import REQUEUE_EXIT_CODE
from launcher.run import mailbox
from launcher.run.directory import RunDir
from launcher.run.manifest import Manifest
from launcher.slurm.commands import Slurm
from launcher.task import run_attempts
from launcher.tracking.replay_cache import load_replay
from launcher.tracking.watcher import Watcher
from tests.support.events import slurm_nodes
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST


class FakeRanks:
    """Fake ranks that call a function at each poll, which returns their failures or None while they run."""

    def __init__(self, poll: Callable[[FakeRanks], list[Failure] | None], lighthouse: str) -> None:
        """``lighthouse`` is the lighthouse address that real ranks would connect to."""
        self._poll = poll
        self.lighthouse = lighthouse
        self.requests: list[str] = []

    def poll(self, seconds: float = 0.0) -> list[Failure] | None:
        failures = self._poll(self)
        if failures is None:
            time.sleep(seconds)  # Otherwise the thread that polls the mailbox would be starved.
        return failures

    def leave(self) -> None:
        self.requests.append("leave")

    def inspect_ranks(self, *, with_stacks: bool, is_last: bool) -> list[RankSnapshot]:
        assert is_last
        self.requests.append("look")
        return HUNG_RANKS


WAITING_FRAME, SLEEPING_FRAME = (
    StackFrame(file=f"/home/me/{name}.py", line=40, function="f") for name in ("sum", "my_loss")
)
#: Rank 1 sleeps, and rank 0 waits for it in a collective.
HUNG_RANKS = [
    RankSnapshot(
        rank=0, node="w0", calls=[CollectiveCall(group="0", number=812, name="all_gather")], stack=[WAITING_FRAME]
    ),
    RankSnapshot(
        rank=1,
        node="w0",
        calls=[CollectiveCall(group="0", number=811, name="all_gather", done=True)],
        stack=[SLEEPING_FRAME],
    ),
]


def crashes(ranks: FakeRanks) -> list[Failure]:
    return [Failure(reason="rank 0 (pid 7) was killed by SIGKILL", killed=True)]


def succeeds(ranks: FakeRanks) -> list[Failure]:
    return []


@pytest.fixture
def run_launcher(run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., int]]:
    """Return a function that runs replica group 1 with one poll function per attempt, and returns its exit code."""
    monkeypatch.setattr(attempt, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(attempt, "MAILBOX_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(watchers, "MAILBOX_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(task_requeue, "REQUEUE_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(restart_policy, "BACKOFF_SECONDS", (0.0,))
    monkeypatch.setattr(restart_policy, "UNHEALTHY_NODE_BACKOFF_SECONDS", 0.0)
    fake_run.on("scontrol", "requeue", "50_1")
    fake_run.on("squeue")
    fake_run.on("scontrol", "show", "job", out="JobId=50")
    fake_run.on("sinfo", out="main*|w0|alloc|gpu:8\n")
    previous_handlers = {number: signal.getsignal(number) for number in (1, 2, 10, 12, 15)}

    def run_launcher(
        *polls: Callable[[FakeRanks], list[Failure] | None],
        manifest: Manifest = MANIFEST,
        others: Sequence[FakeRanks] = (),
        nodes: tuple[str, ...] = ("w0",),
        has_grace_time: bool = False,
        **settings: str,
    ) -> int:
        queue = list(polls)

        @contextlib.contextmanager
        def launch_fake_ranks(spec: LaunchSpec, *_: object, **__: object) -> Iterator[list[FakeRanks]]:
            yield [FakeRanks(queue.pop(0), spec.env.get("TORCHFT_LIGHTHOUSE", "")), *others]

        for module in (trainer_workload, workloads):
            monkeypatch.setattr(module, "launch_ranks", launch_fake_ranks)

        env = {"TFT_DEVICE": "cpu", **settings}
        context = TaskContext(
            settings=read_task_settings(env),
            run=run,
            manifest=manifest,
            replica=1,
            nodes=nodes,
            task_id="50_1",
            slurm=Slurm(fake_run),
            excluded_nodes={"silent"},
        )
        return run_attempts(context, env, lighthouse_link.LighthouseLink(context, print), has_grace_time=has_grace_time)

    yield run_launcher
    for number, handler in previous_handlers.items():
        signal.signal(number, handler)


def group_events(run: RunDir, kind: str = "exit") -> list[dict[str, Any]]:
    lines = run.events(1).read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def test_crashed_ranks_are_restarted_in_place(run_launcher: Callable[..., int], run: RunDir) -> None:
    assert run_launcher(crashes, succeeds) == 0
    first, second = group_events(run)
    assert (first["next"], first["attempt"]) == ("restarted in place", 1)
    assert (second["code"], second["attempt"]) == (0, 2)
    assert [launch["attempt"] for launch in group_events(run, "launch")] == [1, 2]
    assert run_launcher() == 0, "nothing is left to train"
    assert group_events(run)[-1]["attempt"] == 2, "otherwise the monitor attributes the event to a stale attempt"


def test_launcher_updates_the_replay_cache_without_a_guardian(run_launcher, run, monkeypatch):
    monkeypatch.setattr("launcher.task.CACHE_IMPORT_DELAY_SECONDS", 0)
    monkeypatch.setattr("launcher.tracking.watcher.CACHE_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr("launcher.tracking.watcher.STALE_CACHE_SECONDS", 0.05)
    deadline = time.monotonic() + 30

    def trains_until_cached(ranks):
        return [] if load_replay(run) or time.monotonic() > deadline else None

    assert run_launcher(trains_until_cached) == 0
    assert run.events(1).name in load_replay(run).positions


LOST_CONNECTION = Failure(reason="lost a connection", node="w2")


@pytest.mark.parametrize(
    ("remaining_nodes", "failure", "spare", "nodes", "reason"),
    [
        ("w0 w1 w2", Failure(reason="rank 0 failed"), 0, ["w0", "w1", "w2"], "rank 0 failed"),
        ("w0 w2", LOST_CONNECTION, 0, ["w0", "w2"], "w1 is lost"),
        ("w0 w2 w3", LOST_CONNECTION, 1, ["w0", "w2", "w3"], "w1 is lost"),
        ("w0 w1 silent", LOST_CONNECTION, 1, ["w0", "w1"], "w2 is lost"),
        ("w0 w1 w2", Failure.unhealthy_node("no GPU", node="w2"), 0, ["w0", "w1"], "unfit node: no GPU"),
        (
            "w0 w1 w2",
            Failure.unhealthy_node("no GPU", node="w0"),
            0,
            [],
            "unfit node: no GPU",
        ),  # The launcher itself runs on w0.
        ("w1 w2", LOST_CONNECTION, 0, [], "w0 is lost"),
        ("w0", LOST_CONNECTION, 0, [], "w1 is lost"),  # The command needs at least two nodes.
    ],
)
def test_command_restarts_in_place_on_healthy_nodes_unless_first_node_is_lost_or_too_few_remain(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch,
    remaining_nodes: str, failure: Failure, spare: int, nodes: list[str], reason: str,
) -> None:  # fmt: skip
    size = {"nodes_per_group": 3, "ranks_per_group": 3, "fewest_nodes": 2}
    command = replace(MANIFEST, script="train.py", python="python", lighthouse="", **size)
    fake_run.on("squeue", "--noheader", "--jobs=50_1", "--format=%N", out="some\n")
    fake_run.on("scontrol", "show", "hostnames", "some", out=remaining_nodes)
    polls = [lambda ranks: [failure], succeeds][: 2 if nodes else 1]
    code = run_launcher(*polls, manifest=command, nodes=("w0", "w1", "w2"), TFT_SPARE_NODES=str(spare))
    assert code == (0 if nodes else REQUEUE_EXIT_CODE)
    assert [launch["nodes"] for launch in group_events(run, "launch")][1:] == ([nodes] if nodes else [])
    first = group_events(run)[0]
    assert (first["reason"], first["next"]) == (reason, "restarted in place" if nodes else "requeued")


def test_run_is_marked_finished_only_after_final_checkpoint_exists(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    saving = replace(MANIFEST, saves=True, steps=7)
    assert run_launcher(succeeds, manifest=saving) == 0
    assert not run.finished.exists(), "another group is still writing the checkpoint, and must retry if it fails"
    (run.path / "checkpoint" / "step-7").mkdir(parents=True)
    assert run_launcher(succeeds, manifest=saving) == 0
    assert run.finished.exists()


def test_finishing_group_waits_for_disk_space_to_write_finished_marker(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the marker, a requeued group would train again from the start."""
    marker_existed: list[bool] = []

    def full_disk(folder: Path) -> str:
        marker_existed.append(run.finished.exists())
        return "" if len(marker_existed) == 3 else "No space left on device"

    monkeypatch.setattr(launcher_loop, "probe_disk_full", full_disk)
    monkeypatch.setattr(launcher_loop, "DISK_RETRY_INTERVAL_SECONDS", 0.0)
    assert run_launcher(succeeds) == 0
    assert marker_existed == [False] * 3
    assert run.finished.exists()


@pytest.mark.parametrize(
    ("dependency", "cancelled"),
    [("afterany:50_*(unfulfilled)", ["50_0", "60_6"]), ("afterok:50_*(unfulfilled)", ["60_6"])],
    ids=["afterany", "afterok"],
)
def test_finishing_group_cancels_pending_tasks_except_those_with_afterok_dependents(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun, dependency: str, cancelled: list[str]
) -> None:
    run.register_array(60)
    pending_lines = "50|50|0|PENDING||N/A|(null)|main|Resources\n66|60|6|PENDING||N/A|(null)|main|Priority\n"
    fake_run.on("squeue", out=pending_lines + "67|60|7|RUNNING|w3|N/A|(null)|main|None\n")
    fake_run.on("squeue", "--all", out=dependency + "\n")
    fake_run.on("scancel")

    assert run_launcher(succeeds) == 0
    assert [task for call in fake_run.calls if call[0] == "scancel" for task in call[1:]] == cancelled
    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
        assert watcher.state.finished == ("50_0" in cancelled)


def test_group_that_finishes_after_run_is_marked_finished_does_not_query_slurm(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    """A run may have hundreds of groups, which all finish at the same time."""
    run.register_array(60)

    def finishes_second(ranks: FakeRanks) -> list[Failure]:
        run.finished.write_text("{}")
        return []

    assert run_launcher(finishes_second) == 0
    assert fake_run.calls == []


def test_group_is_requeued_if_disk_stays_full(
    run_launcher: Callable[..., int], fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: object) -> int:
        raise KitError("run/groups cannot be written: No space left on device")

    monkeypatch.setattr(launcher_loop, "claim_next_attempt", fail)
    monkeypatch.setattr(launcher_loop, "DISK_RETRY_INTERVAL_SECONDS", 0.0)
    assert run_launcher() == REQUEUE_EXIT_CODE
    assert fake_run.calls == [("scontrol", "requeue", "50_1")]


def test_group_that_exits_cleanly_on_sigusr1_is_requeued_even_without_leave_event(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    """A full disk can prevent the ranks from writing the event."""
    signals_sent: list[int] = []

    def poll(ranks: FakeRanks) -> list[Failure] | None:
        if signals_sent:
            return []
        signals_sent.append(1)
        os.kill(os.getpid(), signal.SIGUSR1)
        return None

    assert run_launcher(poll) == REQUEUE_EXIT_CODE
    assert not run.finished.exists()


@pytest.mark.parametrize(("preempted_at", "cause"), [("12:00:00", "PREEMPTED"), ("10:00:00", "MOVED")])
def test_group_that_leaves_in_its_grace_time_records_a_preemption(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun, preempted_at: str, cause: str
) -> None:
    fake_run.on("scontrol", "show", "job", out=f"StartTime=2026-01-01T11:00:00 PreemptTime=2026-01-01T{preempted_at}")
    results = iter([None])

    def poll(ranks: FakeRanks) -> list[Failure] | None:
        os.kill(os.getpid(), signal.SIGUSR1)
        return next(results, [])

    assert run_launcher(poll, has_grace_time=True) == REQUEUE_EXIT_CODE
    assert [event["cause"] for event in group_events(run)] == [cause]


def test_ranks_that_leave_after_a_direct_signal_are_restarted(run_launcher: Callable[..., int], run: RunDir) -> None:
    def leaves(ranks: FakeRanks) -> list[Failure]:
        launcher_log.record_event(run.events(1), LeaveEvent(step=7), replica=1, attempt=1)
        return []

    assert run_launcher(leaves, succeeds) == 0
    assert [event["attempt"] for event in group_events(run) if event.get("finished")] == [2]


def test_repeated_crashes_lead_to_requeue_and_then_to_giving_up(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    # Another group is training.
    launcher_log.record_event(run.events(0), CommitEvent(step=3, committed=True), replica=0)
    assert run_launcher(crashes, crashes, TFT_RESTARTS="1") == REQUEUE_EXIT_CODE
    assert [e["next"] for e in group_events(run)] == ["restarted in place", "requeued"]
    assert fake_run.calls == [("scontrol", "requeue", "50_1")]
    assert run_launcher(crashes, TFT_RESTARTS="1", TFT_REQUEUES="1") == 1, "the failures of earlier attempts must count"
    assert group_events(run)[-1]["next"] == "given up"


IMPORT_ERROR = ExitInfo(error="ImportError at my_train.py:1")


def raises_import_error(ranks: FakeRanks) -> list[Failure]:
    reason = "rank 0 (pid 7) exited with code 1: ImportError: nope"
    return [Failure(reason=reason, ending=IMPORT_ERROR, output="0.log")]


def fails_at_step(run: RunDir, step: int) -> Callable[[FakeRanks], list[Failure]]:
    """Return a poll function for ranks that train from step 4 and always fail at ``step``."""

    def poll(ranks: FakeRanks) -> list[Failure]:
        attempt = mailbox.latest_attempt(run.lease_dir(1)) or 0
        for committed_step in range(4, step):
            launcher_log.record_event(
                run.events(1), CommitEvent(step=committed_step, committed=True), replica=1, attempt=attempt
            )
        return raises_import_error(ranks)

    return poll


def test_group_that_has_long_failed_at_same_step_is_requeued_once_and_then_given_up(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("launcher.replica_group.recovery.NODE_RECOVERY_SECONDS", 0.0)
    fails = fails_at_step(run, 9)
    assert run_launcher(fails, fails, fails, fails) == REQUEUE_EXIT_CODE
    run.events(1).write_text("")  # In a long run, these events would no longer be among the recent ones.
    assert run_launcher(fails) == 1, "the cluster has no other node"
    last = group_events(run)[-1]
    assert (last["next"], last["may_pass"], last["step"]) == ("given up", False, 9)

    assert run_launcher(fails, succeeds) == 0, "a manual restart must get new attempts"


def test_repeated_error_before_first_step_gives_up_group_and_suggests_gloo(
    run_launcher: Callable[..., int], run: RunDir, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_launcher(raises_import_error, raises_import_error, raises_import_error, raises_import_error) == 1
    stderr = capsys.readouterr().err
    assert "exited with code 1: ImportError: nope; full output: 0.log\n" in stderr
    assert "is given up (4 failures" in stderr
    assert stderr.splitlines()[-1].endswith(
        "add ` -- --fault_tolerance.process_group=gloo` to the `submit` or `sbatch` command"
    )


def test_environment_error_gives_up_group_after_one_attempt_without_suggesting_gloo(
    run_launcher: Callable[..., int], run: RunDir, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        run_launcher(lambda ranks: [Failure(reason="the driver is too old", ending=ExitInfo(cause=Cause.ENVIRONMENT))])
        == 1
    )
    assert "every attempt would fail" in capsys.readouterr().err.splitlines()[-1], (
        "the advice to use gloo must not follow"
    )


def lacks_compiler(ranks: FakeRanks) -> list[Failure]:
    return [Failure(reason="w0 lacks gcc", ending=ExitInfo(cause=Cause.ENVIRONMENT, error=MISSING_COMPILER))]


@pytest.mark.parametrize(
    ("other_group", "expected"),
    [
        ("compiles", [Next.ELSEWHERE] * 3),
        ("is pending", [Next.ELSEWHERE, Next.NEVER]),
        ("lacks it too", [Next.NEVER]),
    ],
)
def test_group_without_compiler_moves_until_all_started_groups_have_lacked_one(
    run_launcher: Callable[..., int], run: RunDir, other_group: str, expected: list[Next]
) -> None:
    if other_group != "is pending":
        launcher_log.record_event(run.events(0), LaunchEvent(), replica=0)
    if other_group == "lacks it too":
        launcher_log.record_event(run.events(0), ExitEvent(code=1, reason="", cause="ENVIRONMENT"), replica=0)
    for action in expected:
        run_launcher(lacks_compiler)
        assert group_events(run)[-1]["next"] == action.value


def test_group_failing_before_first_step_is_requeued_not_given_up_if_another_group_is_ready(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    launcher_log.record_event(run.events(0), ReadyEvent(), replica=0)
    assert (
        run_launcher(raises_import_error, raises_import_error, raises_import_error, raises_import_error)
        == REQUEUE_EXIT_CODE
    )
    assert group_events(run)[-1]["next"] == "requeued"


def test_crashing_group_is_given_up_not_requeued_if_its_ready_peer_also_crashed(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    launcher_log.record_event(run.events(0), ReadyEvent(), replica=0)
    failed = restart_policy.FailureRecord(
        t=time.time(), host="w0", cause=Cause.CRASH, step=0, highest_trained_step=0, next=Next.HERE
    )
    mailbox.claim_next_attempt(run.lease_dir(0), "w0")
    restart_policy.save_failure(run.lease_dir(0), 1, failed)
    assert run_launcher(raises_import_error, raises_import_error, raises_import_error, raises_import_error) == 1


def test_failing_script_without_step_events_is_given_up_unless_attempts_get_longer_or_are_very_long(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The script may train without torchft, so only its running time shows progress."""
    now = 0.0

    def fails_after(minutes: float) -> Callable[[FakeRanks], list[Failure]]:
        def poll(ranks: FakeRanks) -> list[Failure]:
            nonlocal now
            now += 60 * minutes
            return raises_import_error(ranks)

        return poll

    for module in attempt, attempt_results:
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now, time=time.time))
    monkeypatch.setattr(restart_policy, "NODE_FAILURE_WINDOW_SECONDS", 0.0)
    script = replace(MANIFEST, script="my_train.py")
    assert run_launcher(*[fails_after(11.0 * number) for number in range(1, 20)], succeeds, manifest=script) == 0
    run.finished.unlink()

    same = fails_after(300.0)
    assert run_launcher(same, same, same, same, manifest=script) == REQUEUE_EXIT_CODE
    assert run_launcher(same, manifest=script) == 1

    assert run_launcher(*[fails_after(400.0)] * 19, succeeds, manifest=script) == 0, (
        "an attempt of this length is assumed to have saved a checkpoint"
    )


def test_repeatedly_failing_script_that_progresses_is_not_given_up_if_quorum_event_is_far_back_in_log(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A quorum event is written only when the quorum changes, and millions of events can follow it."""
    monkeypatch.setattr(restart_policy, "NODE_FAILURE_WINDOW_SECONDS", 0.0)
    monkeypatch.setattr(launcher_log, "RECENT_EVENTS_BYTES", 200)

    def fails_later(step: int) -> Callable[[FakeRanks], list[Failure]]:
        def poll(ranks: FakeRanks) -> list[Failure]:
            attempt = mailbox.latest_attempt(run.lease_dir(1))
            launcher_log.record_event(run.events(1), QuorumEvent(step=step - 1), replica=1, attempt=attempt)
            launcher_log.record_event(
                run.events(1), WeightsEvent(step=step, hash="0" * 200), replica=1, attempt=attempt
            )
            launcher_log.record_event(run.events(1), CommitEvent(step=step, committed=True), replica=1, attempt=attempt)
            return raises_import_error(ranks)

        return poll

    script = replace(MANIFEST, script="my_train.py")
    assert run_launcher(*[fails_later(5000 * number) for number in range(1, 9)], succeeds, manifest=script) == 0


@pytest.mark.parametrize(("peer_steps", "code"), [(9, 1), (10, 0)])
def test_script_failure_at_end_of_run_is_error_unless_another_group_got_further(
    run_launcher: Callable[..., int], run: RunDir, peer_steps: int, code: int
) -> None:
    """If another group completed more steps, that group has saved the result."""

    def fails_while_the_others_finish(ranks: FakeRanks) -> list[Failure]:
        launcher_log.record_event(run.events(0), CommitEvent(step=peer_steps - 1, committed=True), replica=0)
        run.finished.write_text("{}")
        return fails_at_step(run, 9)(ranks)

    assert run_launcher(fails_while_the_others_finish, manifest=replace(MANIFEST, script="my_train.py")) == code
    last = group_events(run)[-1]
    assert ("result may not be saved" in last.get("why", "")) == bool(code)


def test_launcher_records_busy_event_of_30_minutes_for_loading_container_image(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    assert run_launcher(succeeds, TFT_CONTAINER="nvcr.io#nvidia/pytorch:26.07-py3") == 0
    assert [(event["what"], event["seconds"]) for event in group_events(run, "busy")] == [("image", 1800.0)]


def test_unknown_network_interface_gives_up_group_with_reason_that_names_interface(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    assert run_launcher(TFT_INTERFACE="ib7") == 1
    assert "has no active network interface ib7" in group_events(run)[-1]["reason"]


def test_failed_health_check_requeues_group_or_gives_it_up_if_requeues_are_disabled(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_check, "check_node", lambda *args, **kwargs: "GPU 3 does not answer")
    assert run_launcher() == REQUEUE_EXIT_CODE
    assert group_events(run)[0]["reason"] == "unfit node: GPU 3 does not answer"
    assert run_launcher(TFT_REQUEUES="0") == 1


def test_failure_record_counts_steps_of_earlier_clean_attempt_as_progress(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise requeues that are weeks apart would add up until the group is given up."""
    monkeypatch.setattr(health_check, "check_node", lambda *args, **kwargs: "GPU 3 does not answer")
    fields = {"attempt": 0, "step": 899, "committed": True}
    append_events(run.events(1), Event(t=time.time(), kind="commit", replica=1, fields=fields))
    run_launcher()
    assert restart_policy.load_failures(run.lease_dir(1))[-1].highest_trained_step == 900


def test_hung_group_is_restarted_and_hang_event_names_rank_and_line(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    hung_ranks: list[FakeRanks] = []

    def hangs(ranks: FakeRanks) -> None:
        if not hung_ranks:
            mailbox.request_restart(run.lease_dir(1), attempt=1)
            hung_ranks.append(ranks)

    assert run_launcher(hangs, succeeds) == 0
    assert hung_ranks[0].requests == ["look"]
    text = "rank 1 on w0 did not enter all_gather 812; it is in my_loss.py:40"
    (hang,) = group_events(run, "hang")
    assert (hang["rank"], hang["collective"], hang["line"]) == (1, "all_gather 812", "my_loss.py:40")
    assert [stack["ranks"] for stack in hang["stacks"]] == ["1", "0"], "the blamed rank comes first"
    assert hang["text"] == text
    assert (group_events(run)[0]["reason"], group_events(run)[0]["cause"]) == (f"hung: {text}", "HANG")


def test_collective_timeout_is_reported_as_hang_although_another_rank_fails_first_on_lost_connection(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    """The other ranks fail because their connections to the timed-out rank are closed."""

    def times_out(ranks: FakeRanks) -> list[Failure]:
        return [
            Failure(reason="rank 2 exited with code 1: Connection closed by peer", t=1.0),
            Failure(reason="rank 0 exited with code 1: Timed out", t=1.1, ending=ExitInfo(cause=Cause.HANG)),
        ]

    assert run_launcher(times_out, succeeds) == 0
    assert group_events(run)[0]["reason"].startswith("hung: rank 1 on w0 did not enter all_gather 812")


def test_exception_is_reported_as_cause_although_other_ranks_time_out(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    """The failing rank was slow to exit, so the other ranks timed out while waiting for it."""

    def fail(ranks: FakeRanks) -> list[Failure]:
        return [
            *raises_import_error(ranks),
            Failure(reason="rank 1 exited with code 1: Timed out", t=10.0, ending=ExitInfo(cause=Cause.HANG)),
        ]

    assert run_launcher(fail, succeeds) == 0
    assert (group_events(run)[0]["cause"], group_events(run)[0]["error"]) == ("CRASH", IMPORT_ERROR.error)


def leaves_on_request(run: RunDir, trigger: Callable[[], None]) -> Callable[[FakeRanks], list[Failure] | None]:
    """Return a poll function that calls ``trigger`` until the ranks are asked to leave, and then exits cleanly."""

    def poll(ranks: FakeRanks) -> list[Failure] | None:
        if not ranks.requests:
            trigger()
            return None
        launcher_log.record_event(run.events(1), LeaveEvent(step=7), replica=1, attempt=1)
        return []

    return poll


@pytest.mark.parametrize(("may_requeue", "code"), [(True, REQUEUE_EXIT_CODE), (False, os.EX_UNAVAILABLE)])
def test_conventional_job_that_must_move_stops_only_if_it_cannot_be_requeued(
    run_launcher, run, fake_run, monkeypatch, may_requeue, code
):
    monkeypatch.setattr(task_requeue.TaskRequeuer, "is_possible", may_requeue)
    must_move = leaves_on_request(run, lambda: os.kill(os.getpid(), signal.SIGUSR1))

    assert run_launcher(must_move, manifest=replace(MANIFEST, is_conventional=True)) == code
    assert (("scontrol", "requeue", "50_1") in fake_run.calls) is may_requeue


def test_group_near_time_limit_leaves_and_is_requeued(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    fake_run.on("squeue", out="2099-01-01T00:00:00\n")
    near_time_limit = leaves_on_request(run, lambda: os.kill(os.getpid(), signal.SIGUSR2))
    assert run_launcher(near_time_limit, TFT_TIME_LIMIT_NOTICE="0") == REQUEUE_EXIT_CODE
    assert (group_events(run)[0]["reason"], group_events(run)[0]["next"]) == (TIME_IS_UP, "requeued")


def test_command_near_time_limit_leaves_after_next_checkpoint(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_run.on("squeue", out="2099-01-01T00:00:00\n")
    monkeypatch.setattr(
        "launcher.replica_group.leave_decision.leave_delay_fraction", lambda replica: 1e9
    )  # The time limit itself is far away.
    monkeypatch.setattr(workloads, "SAVE_REQUEST_TIMEOUT_SECONDS", 0.0)  # These ranks do not support save requests.
    run.rank_log_dir(1, 1).mkdir(parents=True)
    save_step = 30
    step = 0
    checkpoint = run.path / "last.pt"
    checkpoint.write_text("weights")

    def trains(ranks: FakeRanks) -> list[Failure] | None:
        nonlocal step
        if ranks.requests:
            return [Failure(reason="rank 0 was killed by SIGTERM", killed=True)]
        if step == 5:
            os.kill(os.getpid(), signal.SIGUSR2)
        if step == save_step:
            files = {str(checkpoint): checkpoint.stat().st_ino}
            SaveRecord(step=save_step, files=files).write(str(run.rank_log_dir(1, 1) / "0-7.saved"))
        launcher_log.record_event(run.events(1), CommitEvent(step=step, committed=True), replica=1, attempt=1)
        step += 1
        return None if step < 1000 else []

    command = replace(MANIFEST, script="train.py", python=sys.executable, lighthouse="")
    settings = {"TFT_TIME_LIMIT_NOTICE": "0.0001", "TFT_PYTHON": sys.executable}
    assert run_launcher(trains, manifest=command, **settings) == REQUEUE_EXIT_CODE
    assert save_step < step < 1000
    assert group_events(run)[-1]["reason"] == TIME_IS_UP


@pytest.mark.parametrize(("lighthouse", "expected_requests"), [("", ["leave"]), ("http://login:29510", [])])
def test_leave_request_is_forwarded_to_other_nodes_of_group_only_for_command_without_torchft(
    run_launcher: Callable[..., int], run: RunDir, lighthouse: str, expected_requests: list[str]
) -> None:
    """Without torchft, the ranks save collectively, so a rank that missed the signal would block the others."""
    run.rank_log_dir(1, 1).mkdir(parents=True)
    second_node = FakeRanks(succeeds, "")
    command = replace(MANIFEST, script="train.py", python=sys.executable, lighthouse=lighthouse)
    run_launcher(
        leaves_on_request(run, lambda: os.kill(os.getpid(), signal.SIGTERM)), manifest=command, others=[second_node]
    )
    assert second_node.requests == expected_requests


@pytest.mark.parametrize("wait_target", [WaitTarget.NOTHING, WaitTarget.SOMETHING])
def test_rank_that_outlives_its_finished_peers_is_reported_only_if_blocked(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch, wait_target: WaitTarget
) -> None:
    """A busy rank may be uploading a model."""
    monkeypatch.setattr(stall_detector, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(stall_detector, "HANG_TIMEOUT_SECONDS", 0.05)
    remaining_rank = replace(HUNG_RANKS[1], seems_to_wait=wait_target, stacks="in f, my_loss.py:40")
    monkeypatch.setattr(FakeRanks, "inspect_ranks", lambda ranks, **kwargs: [remaining_rank])
    poll_count = 0

    def hangs(ranks: FakeRanks) -> list[Failure] | None:
        nonlocal poll_count
        poll_count += 1
        if poll_count == 1:
            launcher_log.record_event(run.events(1), EndEvent(rank=0), replica=1, attempt=1)
        return [] if poll_count == 100 or group_events(run, "held_up") else None

    command = replace(MANIFEST, script="train.py", python=sys.executable, lighthouse="")
    assert run_launcher(hangs, manifest=command) == 0
    messages = [event["text"] for event in group_events(run, "held_up")]
    assert (
        messages
        == ["rank 1 on w0 did not exit, although other ranks succeeded; it is in my_loss.py:40"][: bool(wait_target)]
    )


def test_script_that_exits_cleanly_on_leave_request_is_requeued_not_finished(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    def saves_and_exits(ranks: FakeRanks) -> list[Failure] | None:
        if not ranks.requests:
            os.kill(os.getpid(), signal.SIGUSR1)
            return None
        launcher_log.record_event(run.events(1), EndEvent(code=0), replica=1, attempt=1)
        return []

    assert run_launcher(saves_and_exits, manifest=replace(MANIFEST, script="my_train.py")) == REQUEUE_EXIT_CODE
    assert not run.finished.exists()


def test_sigterm_makes_launcher_ask_ranks_to_leave_and_exit_with_code_143(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    assert run_launcher(leaves_on_request(run, lambda: os.kill(os.getpid(), signal.SIGTERM))) == 128 + signal.SIGTERM
    assert group_events(run)[0]["reason"] == "was stopped by SIGTERM"


def test_attempt_superseded_by_newer_one_exits_as_fenced_without_finishing_run(
    run_launcher: Callable[..., int], run: RunDir
) -> None:
    def replaced(ranks: FakeRanks) -> None:
        if mailbox.latest_attempt(run.lease_dir(1)) == 1:
            mailbox.claim_next_attempt(run.lease_dir(1), "elsewhere")

    assert run_launcher(replaced) == REQUEUE_EXIT_CODE
    assert len(group_events(run, "fenced")) == 1
    assert group_events(run) == []
    assert not run.finished.exists(), "a fenced attempt must not mark the run as finished"


def test_lighthouse_connection_error_is_logged_once(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Otherwise the script would wait without any message."""

    def connect(*args: object) -> None:
        raise QueryError("secret cannot be read: Permission denied")

    monkeypatch.setattr(LighthouseDir, "connect", connect)
    monkeypatch.setattr(lighthouse_link, "RETRY_INTERVAL_SECONDS", 0.01)

    def waits(ranks: FakeRanks) -> list[Failure]:
        with socket.create_connection(parse_url(ranks.lighthouse)) as connection:
            connection.sendall(b"GET /status HTTP/1.0\r\n\r\n")
            time.sleep(0.2)
        return []

    assert run_launcher(waits, manifest=replace(MANIFEST, lighthouse="http://login:29510")) == 0
    assert capsys.readouterr().err.count("cannot be reached: secret cannot be read: Permission denied") == 1


def test_superseded_attempt_cannot_reach_lighthouse(
    run_launcher: Callable[..., int], run: RunDir, lighthouse_url: str
) -> None:
    """Two attempts of one group in the same quorum would each get a share of the batch."""
    reached: list[bool] = []

    def reaches(lighthouse: str, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError), socket.create_connection(parse_url(lighthouse), seconds) as connection:
            connection.sendall(b"GET /status HTTP/1.0\r\n\r\n")
            return bool(connection.recv(1))
        return False

    def replaced(ranks: FakeRanks) -> None:
        if not reached:
            reached.append(reaches(ranks.lighthouse, 30.0))
            mailbox.claim_next_attempt(run.lease_dir(1), "elsewhere")
            reached.append(reaches(ranks.lighthouse, 1.0))

    assert run_launcher(replaced, manifest=replace(MANIFEST, lighthouse=lighthouse_url)) == REQUEUE_EXIT_CODE
    assert reached == [True, False]


@pytest.mark.parametrize(
    ("finished_ranks", "failure", "code"),
    [
        ([0, 1], Failure(reason="rank 1 was killed by SIGSEGV", is_sudden=True), 0),
        ([0], Failure(reason="rank 1 was killed by SIGSEGV", is_sudden=True), 1),
        ([0, 1], Failure(reason="the evaluation after it exited with code 1"), 1),
    ],
)
def test_signal_crash_at_exit_counts_as_success_only_if_all_ranks_finished_script(
    run_launcher: Callable[..., int], run: RunDir, finished_ranks: list[int], failure: Failure, code: int
) -> None:
    def crashes_at_exit(ranks: FakeRanks) -> list[Failure]:
        for rank in 0, 1:
            launcher_log.record_event(run.events(1), StartEvent(rank=rank, pid=7), replica=1, attempt=1)
        for rank in finished_ranks:
            launcher_log.record_event(run.events(1), EndEvent(rank=rank, code=0, threads=[]), replica=1, attempt=1)
        return [failure]

    def fails_fatally(ranks: FakeRanks) -> list[Failure]:
        return [Failure(reason="", ending=ExitInfo(cause=Cause.GROUPS_APART))]

    script = replace(MANIFEST, script="train.py")
    assert run_launcher(crashes_at_exit, fails_fatally, manifest=script) == code
    assert (group_events(run)[0].get("problem") == failure.reason) is (code == 0)
    assert len(group_events(run)) == 1 + code


def test_script_that_ignores_run_cancellation_is_stopped_and_its_lock_file_is_removed(
    run_launcher: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A leftover lock file would block other runs."""

    def keeps_training(ranks: FakeRanks) -> None:
        mailbox.request_shutdown(run, [1])

    monkeypatch.setattr(workloads.PlainCommandWorkload, "cancel_timeout", 0.05)
    run.rank_log_dir(1, 1).mkdir(parents=True)
    (lock := tmp_path / "lock").touch()
    created_file = {"path": str(lock), "at": time.time(), "meets": False}
    (run.rank_log_dir(1, 1) / f"{os.uname().nodename}.made").write_text(json.dumps(created_file))
    assert (
        run_launcher(keeps_training, manifest=replace(MANIFEST, script="train.py", python="python", lighthouse="")) == 0
    )
    assert not lock.exists()


@pytest.mark.parametrize("problem", ["", "No space left on device"])
def test_ranks_outlive_the_cancel_timeout_only_while_they_retry_a_save(run_launcher, run, monkeypatch, problem):
    late_polls = []

    def saves_late(ranks):
        if not ranks.requests:
            launcher_log.record_event(run.events(1), CheckpointEvent(step=7, problem=problem), replica=1, attempt=1)
            mailbox.request_shutdown(run, [1])
            return None
        late_polls.append(True)
        return [] if len(late_polls) == 5 else None

    monkeypatch.setattr(trainer_workload.TrainerWorkload, "cancel_timeout", 0.0)
    assert run_launcher(saves_late, manifest=replace(MANIFEST, saves=True)) == 0
    assert (len(late_polls) == 5) == bool(problem)


def test_group_of_cancelled_run_exits_without_requeue_or_restart(
    run_launcher: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    def exits_on_shutdown(ranks: FakeRanks) -> list[Failure] | None:
        mailbox.request_shutdown(run, [1])
        return [] if ranks.requests else None

    assert run_launcher(exits_on_shutdown) == 0
    assert not fake_run.calls, "the group must not be requeued"
    assert run_launcher() == 0, "a new launcher must not start any ranks"


def test_removed_group_confirms_that_its_ranks_left_and_then_waits_for_scancel(run_launcher, run):
    observed = []

    def remove_group():
        observed.append(mailbox.query_groups(run, {"do": "leave"}, [1], 10))
        observed.append(group_events(run))
        os.kill(os.getpid(), signal.SIGTERM)

    scale = threading.Thread(target=remove_group)

    def trains(ranks):
        if scale.ident is None:
            scale.start()
        return [] if "leave" in ranks.requests else None

    assert run_launcher(trains) == 128 + signal.SIGTERM
    scale.join()
    assert observed == [{1: True}, []]


@pytest.mark.parametrize("silent_state", ["alloc*", "drng*"])
def test_group_requeues_itself_only_after_its_silent_node_is_down(run_launcher, fake_run, monkeypatch, silent_state):
    monkeypatch.setattr(task_requeue, "NODE_POLL_INTERVAL_SECONDS", 0.0)
    states = [silent_state] * 3 + ["down*"]

    def nodes(slurm):
        assert not any("requeue" in call for call in fake_run.calls)
        return list(slurm_nodes(3, w1=states.pop(0), w2="idle*").values())

    monkeypatch.setattr(Slurm, "nodes", nodes)
    run_launcher(lambda ranks: [Failure.unhealthy_node("no response", node="w1")], nodes=("w0", "w1"))
    assert not states
    assert any("requeue" in call for call in fake_run.calls)
