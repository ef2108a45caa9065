"""The life of a replica group, with a program that stands in for its ranks."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher import mailbox
from launcher.common import launcher_log
from launcher.common.errors import BlindError, KitError
from launcher.common.events import Event, append_events
from launcher.common.exit_causes import TIME_IS_UP, Cause, ExitInfo, Next
from launcher.lighthouse.client import parse_url
from launcher.lighthouse.registry import LighthouseDir
from launcher.monitor.watcher import Watcher
from launcher.node import health_check
from launcher.node.launch_spec import LaunchSpec
from launcher.node.slurm_step import SlurmStep
from launcher.node.task_context import TaskContext
from launcher.recovery import restarts
from launcher.recovery.failures import Failure
from launcher.recovery.hangs import stall_detector
from launcher.recovery.hangs.blamed_rank import CollectiveCall, RankSnapshot, StackFrame, WaitTarget
from launcher.replica_group import attempt, launcher_loop, training_kinds
from launcher.replica_group.launcher_loop import REQUEUE_EXIT_CODE, GroupLauncher
from launcher.run import Manifest, RunDir
from launcher.settings import Settings
from launcher.slurm import Slurm
from launcher.train.hooks.saved_files import SaveRecord
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST


class Ranks:
    """Does at each look what it is told; returns how the ranks have ended."""

    def __init__(self, look: Callable[[Ranks], list[Failure] | None], lighthouse: str) -> None:
        """``lighthouse``: the address at which real ranks would look for it."""
        self._look = look
        self.lighthouse = lighthouse
        self.said: list[str] = []

    def failures(self, seconds: float = 0.0) -> list[Failure] | None:
        found = self._look(self)
        if found is None:
            time.sleep(seconds)  # else the thread that looks for news would hardly run
        return found

    def leave(self) -> None:
        self.said.append("leave")

    def inspect_ranks(self, *, with_stacks: bool, is_last: bool) -> list[RankSnapshot]:
        assert is_last
        self.said.append("look")
        return HANGS


WAITS, SLEEPS = (StackFrame(file=f"/home/me/{name}.py", line=40, function="f") for name in ("sum", "my_loss"))
#: Rank 1 sleeps, and the others wait for it.
HANGS = [
    RankSnapshot(rank=0, node="w0", calls=[CollectiveCall(group="0", number=812, name="all_gather")], stack=[WAITS]),
    RankSnapshot(
        rank=1, node="w0", calls=[CollectiveCall(group="0", number=811, name="all_gather", done=True)], stack=[SLEEPS]
    ),
]


def crashes(ranks: Ranks) -> list[Failure]:
    return [Failure(reason="rank 0 (pid 7) was killed by SIGKILL", killed=True)]


def ends_well(ranks: Ranks) -> list[Failure]:
    return []


@pytest.fixture
def live(run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., int]]:
    """Runs replica group 1 with fake ranks, one result for each start. Returns the exit code."""
    monkeypatch.setattr(attempt, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(attempt, "MAILBOX_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(training_kinds, "MAILBOX_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(launcher_loop, "REQUEUE_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(restarts, "BACKOFF_SECONDS", (0.0,))
    fake_run.on("scontrol", "requeue", "50_1")
    fake_run.on("squeue")
    usual = {number: signal.getsignal(number) for number in (1, 2, 10, 12, 15)}

    def live(
        *looks: Callable[[Ranks], list[Failure] | None],
        manifest: Manifest = MANIFEST,
        others: Sequence[Ranks] = (),
        nodes: tuple[str, ...] = ("w0",),
        **settings: str,
    ) -> int:
        queue = list(looks)

        @contextlib.contextmanager
        def running(start: LaunchSpec) -> Iterator[list[Ranks]]:
            yield [Ranks(queue.pop(0), start.env.get("TORCHFT_LIGHTHOUSE", "")), *others]

        monkeypatch.setattr(attempt, "launch_ranks", running)

        env = {"TFT_DEVICE": "cpu", **settings}
        place = TaskContext(
            settings=Settings.from_task_env(env),
            run=run,
            manifest=manifest,
            replica=1,
            nodes=nodes,
            task_id="50_1",
            slurm=Slurm(fake_run),
        )
        return GroupLauncher(place, env).run()

    yield live
    for number, handler in usual.items():
        signal.signal(number, handler)


def events(run: RunDir, kind: str = "exit") -> list[dict[str, Any]]:
    lines = run.events(1).read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def test_a_crash_is_mended_in_place(live: Callable[..., int], run: RunDir) -> None:
    assert live(crashes, ends_well) == 0
    first, second = events(run)
    assert (first["next"], first["attempt"]) == ("restarted in place", 1)
    assert (second["code"], second["attempt"]) == (0, 2)
    assert [launch["attempt"] for launch in events(run, "launch")] == [1, 2]
    assert live() == 0, "nothing is left to train"
    assert events(run)[-1]["attempt"] == 2, "else the monitor takes it for the word of an old copy"


LOST_CONNECTION = Failure(reason="lost a connection", node="w2")


@pytest.mark.parametrize(
    ("left", "failure", "spare", "nodes", "reason"),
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
        ),  # the launcher runs there
        ("w1 w2", LOST_CONNECTION, 0, [], "w0 is lost"),
        ("w0", LOST_CONNECTION, 0, [], "w1 is lost"),  # it needs two
    ],
)
def test_a_command_goes_on_with_the_nodes_that_are_left(
    live: Callable[..., int], run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch,
    left: str, failure: Failure, spare: int, nodes: list[str], reason: str,
) -> None:  # fmt: skip
    size = {"nodes_per_group": 3, "ranks_per_group": 3, "fewest_nodes": 2}
    command = replace(MANIFEST, script="train.py", python="python", lighthouse="", **size)
    monkeypatch.setattr(SlurmStep, "excluded_nodes", {"silent"})
    fake_run.on("squeue", "--noheader", "--jobs=50_1", "--format=%N", out="some\n")
    fake_run.on("scontrol", "show", "hostnames", "some", out=left)
    looks = [lambda ranks: [failure], ends_well][: 2 if nodes else 1]
    code = live(*looks, manifest=command, nodes=("w0", "w1", "w2"), TFT_SPARE_NODES=str(spare))
    assert code == (0 if nodes else REQUEUE_EXIT_CODE)
    assert [launch["nodes"] for launch in events(run, "launch")][1:] == ([nodes] if nodes else [])
    first = events(run)[0]
    assert (first["reason"], first["next"]) == (reason, "restarted in place" if nodes else "requeued")


def test_a_run_is_finished_when_its_last_checkpoint_is_written(live: Callable[..., int], run: RunDir) -> None:
    saving = replace(MANIFEST, saves=True, steps=7)
    assert live(ends_well, manifest=saving) == 0
    assert not run.finished.exists(), "another group still writes it, and would write it again if it failed"
    (run.path / "checkpoint" / "step-7").mkdir(parents=True)
    assert live(ends_well, manifest=saving) == 0
    assert run.finished.exists()


def test_a_group_that_finishes_on_a_full_disk_waits_for_room(
    live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A group that comes back would train again from the beginning."""
    told: list[bool] = []

    def full_disk(folder: Path) -> str:
        told.append(run.finished.exists())
        return "" if len(told) == 3 else "No space left on device"

    monkeypatch.setattr(launcher_loop, "probe_disk_full", full_disk)
    monkeypatch.setattr(launcher_loop, "DISK_RETRY_INTERVAL_SECONDS", 0.0)
    assert live(ends_well) == 0
    assert told == [False] * 3
    assert run.finished.exists()


@pytest.mark.parametrize(
    ("others", "cancelled"),
    [("afterany:50_*(unfulfilled)", ["50_0", "60_6"]), ("afterok:50_*(unfulfilled)", ["60_6"])],
    ids=["", "a job that waits for their success would never start"],
)
def test_at_the_end_no_group_waits_for_a_node_any_more(
    live: Callable[..., int], run: RunDir, fake_run: FakeRun, others: str, cancelled: list[str]
) -> None:
    run.register_array(60)
    waits = "50|50|0|PENDING||N/A|(null)|main|Resources\n66|60|6|PENDING||N/A|(null)|main|Priority\n"
    fake_run.on("squeue", out=waits + "67|60|7|RUNNING|w3|N/A|(null)|main|None\n")
    fake_run.on("squeue", "--all", out=others + "\n")
    fake_run.on("scancel")

    assert live(ends_well) == 0
    assert [task for call in fake_run.calls if call[0] == "scancel" for task in call[1:]] == cancelled
    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
        assert watcher.state.finished == ("50_0" in cancelled)


def test_only_the_first_group_that_ends_asks_slurm_who_waits(
    live: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    """A run may have hundreds, and all end at the same moment."""
    run.register_array(60)

    def ends_second(ranks: Ranks) -> list[Failure]:
        run.finished.write_text("{}")
        return []

    assert live(ends_second) == 0
    assert fake_run.calls == []


def test_a_group_whose_disk_stays_full_is_requeued(
    live: Callable[..., int], fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*details: object) -> int:
        raise KitError("run/groups cannot be written: No space left on device")

    monkeypatch.setattr(launcher_loop, "claim_next_attempt", fail)
    monkeypatch.setattr(launcher_loop, "DISK_RETRY_INTERVAL_SECONDS", 0.0)
    assert live() == REQUEUE_EXIT_CODE
    assert fake_run.calls == [("scontrol", "requeue", "50_1")]


def test_a_group_that_left_while_the_disk_was_full_has_not_finished(live: Callable[..., int], run: RunDir) -> None:
    told: list[int] = []

    def look(ranks: Ranks) -> list[Failure] | None:
        if told:
            return []
        told.append(1)
        os.kill(os.getpid(), signal.SIGUSR1)
        return None

    assert live(look) == REQUEUE_EXIT_CODE
    assert not run.finished.exists()


def test_too_many_crashes_are_requeued_and_then_given_up(
    live: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    launcher_log.record_event(run.events(0), "commit", replica=0, step=3, committed=True)  # others train
    assert live(crashes, crashes, TFT_RESTARTS="1") == REQUEUE_EXIT_CODE
    assert [e["next"] for e in events(run)] == ["restarted in place", "requeued"]
    assert fake_run.calls == [("scontrol", "requeue", "50_1")]
    assert live(crashes, TFT_RESTARTS="1", TFT_REQUEUES="1") == 1, "it knows of its earlier starts"
    assert events(run)[-1]["next"] == "given up"


MISTAKE = ExitInfo(error="ImportError at my_train.py:1")


def broken(ranks: Ranks) -> list[Failure]:
    reason = "rank 0 (pid 7) exited with code 1: ImportError: nope"
    return [Failure(reason=reason, ending=MISTAKE, output="0.log")]


def trains_to(run: RunDir, step: int) -> Callable[[Ranks], list[Failure]]:
    """Ranks that train from step 4 on, and always fail at the same one."""

    def look(ranks: Ranks) -> list[Failure]:
        attempt = mailbox.latest_attempt(run.lease_dir(1)) or 0
        for done in range(4, step):
            launcher_log.record_event(run.events(1), "commit", replica=1, attempt=attempt, step=done, committed=True)
        return broken(ranks)

    return look


def test_a_step_that_always_fails_is_not_trained_for_ever(live: Callable[..., int], run: RunDir) -> None:
    fails = trains_to(run, 9)
    assert live(fails, fails, fails, fails) == REQUEUE_EXIT_CODE
    run.events(1).write_text("")  # a long run has written much more since then
    assert live(fails) == 1, "another node does not help"
    last = events(run)[-1]
    assert (last["next"], last["may_pass"], last["step"]) == ("given up", False, 9)

    assert live(fails, ends_well) == 0, "a person has started it again"


def test_a_mistake_before_the_first_step_ends_the_group(
    live: Callable[..., int], run: RunDir, capsys: pytest.CaptureFixture[str]
) -> None:
    assert live(broken, broken, broken, broken) == 1
    said = capsys.readouterr().err
    assert "exited with code 1: ImportError: nope; full output: 0.log\n" in said
    assert "is given up (4 failures" in said
    assert said.splitlines()[-1].endswith("add ` -- --fault_tolerance.process_group=gloo` to the `submit` command")


def test_a_torch_that_does_not_fit_ends_the_group_at_once(
    live: Callable[..., int], run: RunDir, capsys: pytest.CaptureFixture[str]
) -> None:
    assert live(lambda ranks: [Failure(reason="the driver is too old", ending=ExitInfo(cause=Cause.ENVIRONMENT))]) == 1
    assert "every attempt would fail" in capsys.readouterr().err.splitlines()[-1], "TCP would not help"


def test_a_node_may_be_to_blame_if_the_other_groups_are_ready(
    live: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    launcher_log.record_event(run.events(0), "ready", replica=0)
    assert live(broken, broken, broken, broken) == REQUEUE_EXIT_CODE
    assert events(run)[-1]["next"] == "requeued"


def test_a_mistake_of_all_groups_ends_them_though_each_was_ready(live: Callable[..., int], run: RunDir) -> None:
    launcher_log.record_event(run.events(0), "ready", replica=0)
    failed = restarts.FailureRecord(t=time.time(), host="w0", cause=Cause.CRASH, step=0, newest=0, next=Next.HERE)
    mailbox.claim_next_attempt(run.lease_dir(0), "w0")
    restarts.save_failure(run.lease_dir(0), 1, failed)
    assert live(broken, broken, broken, broken) == 1


def test_a_script_that_tells_of_no_steps_is_given_up_if_it_never_gets_further(
    live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may train without torchft."""
    now = 0.0

    def fails_after(minutes: float) -> Callable[[Ranks], list[Failure]]:
        def look(ranks: Ranks) -> list[Failure]:
            nonlocal now
            now += 60 * minutes
            return broken(ranks)

        return look

    for module in attempt, training_kinds:
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now, time=time.time))
    monkeypatch.setattr(restarts, "NODE_FAILURE_WINDOW_SECONDS", 0.0)
    script = replace(MANIFEST, script="my_train.py")
    assert live(*[fails_after(11.0 * start) for start in range(1, 20)], ends_well, manifest=script) == 0
    run.finished.unlink()

    same = fails_after(300.0)
    assert live(same, same, same, same, manifest=script) == REQUEUE_EXIT_CODE
    assert live(same, manifest=script) == 1

    assert live(*[fails_after(400.0)] * 19, ends_well, manifest=script) == 0, "in so many hours it has saved something"


def test_a_script_that_gets_further_is_not_given_up_though_its_quorum_stays_the_same(
    live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The quorum is told only when it changes, and millions of events follow it."""
    monkeypatch.setattr(restarts, "NODE_FAILURE_WINDOW_SECONDS", 0.0)
    monkeypatch.setattr(launcher_log, "RECENT_EVENTS_BYTES", 200)

    def fails_later(step: int) -> Callable[[Ranks], list[Failure]]:
        def look(ranks: Ranks) -> list[Failure]:
            attempt = mailbox.latest_attempt(run.lease_dir(1))
            launcher_log.record_event(run.events(1), "quorum", replica=1, attempt=attempt, step=step - 1)
            launcher_log.record_event(run.events(1), "weights", replica=1, attempt=attempt, step=step, hash="0" * 200)
            launcher_log.record_event(run.events(1), "commit", replica=1, attempt=attempt, step=step, committed=True)
            return broken(ranks)

        return look

    script = replace(MANIFEST, script="my_train.py")
    assert live(*[fails_later(5000 * start) for start in range(1, 9)], ends_well, manifest=script) == 0


@pytest.mark.parametrize(("others", "code"), [(9, 1), (10, 0)])
def test_a_script_that_fails_after_the_last_step_may_not_have_saved_its_result(
    live: Callable[..., int], run: RunDir, others: int, code: int
) -> None:
    """If the others have done more steps, one of them has saved it."""

    def fails_while_the_others_finish(ranks: Ranks) -> list[Failure]:
        launcher_log.record_event(run.events(0), "commit", replica=0, step=others - 1, committed=True)
        run.finished.write_text("{}")
        return trains_to(run, 9)(ranks)

    assert live(fails_while_the_others_finish, manifest=replace(MANIFEST, script="my_train.py")) == code
    last = events(run)[-1]
    assert ("result may not be saved" in last.get("why", "")) == bool(code)


def test_the_monitor_waits_while_a_node_loads_an_image(live: Callable[..., int], run: RunDir) -> None:
    assert live(ends_well, TFT_CONTAINER="nvcr.io#nvidia/pytorch:26.07-py3") == 0
    assert [(event["what"], event["seconds"]) for event in events(run, "busy")] == [("image", 1800.0)]


def test_a_setting_that_fits_no_node_ends_the_group_and_is_named(live: Callable[..., int], run: RunDir) -> None:
    assert live(TFT_INTERFACE="ib7") == 1
    assert "has no active network interface ib7" in events(run)[-1]["reason"]


def test_an_unfit_node_is_left(live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_check, "check_node", lambda *details: "GPU 3 does not answer")
    assert live() == REQUEUE_EXIT_CODE
    assert events(run)[0]["reason"] == "unfit node: GPU 3 does not answer"
    assert live(TFT_REQUEUES="0") == 1


def test_steps_of_a_start_that_ended_without_a_failure_are_progress(
    live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or moves that are weeks apart would add up, until the group is given up."""
    monkeypatch.setattr(health_check, "check_node", lambda *details: "GPU 3 does not answer")
    fields = {"attempt": 0, "step": 899, "committed": True}
    append_events(run.events(1), Event(t=time.time(), kind="commit", replica=1, fields=fields))
    live()
    assert restarts.load_failures(run.lease_dir(1))[-1].newest == 900


def test_a_hung_group_is_restarted_and_names_the_rank_and_the_line(live: Callable[..., int], run: RunDir) -> None:
    seen: list[Ranks] = []

    def hangs(ranks: Ranks) -> None:
        if not seen:
            mailbox.request_restart(run.lease_dir(1), attempt=1)
            seen.append(ranks)

    assert live(hangs, ends_well) == 0
    assert seen[0].said == ["look"]
    text = "rank 1 on w0 did not enter all_gather 812; it is in my_loss.py:40"
    (told,) = events(run, "hang")
    assert (told["rank"], told["collective"], told["line"]) == (1, "all_gather 812", "my_loss.py:40")
    assert [stack["ranks"] for stack in told["stacks"]] == ["1", "0"], "the guilty one first"
    assert told["text"] == text
    assert (events(run)[0]["reason"], events(run)[0]["cause"]) == (f"hung: {text}", "HANG")


def test_a_rank_that_gives_up_tells_of_a_hang_though_others_end_before_it(
    live: Callable[..., int], run: RunDir
) -> None:
    """Their connections to it are closed."""

    def give_up(ranks: Ranks) -> list[Failure]:
        return [
            Failure(reason="rank 2 exited with code 1: Connection closed by peer", t=1.0),
            Failure(reason="rank 0 exited with code 1: Timed out", t=1.1, ending=ExitInfo(cause=Cause.HANG)),
        ]

    assert live(give_up, ends_well) == 0
    assert events(run)[0]["reason"].startswith("hung: rank 1 on w0 did not enter all_gather 812")


def test_a_mistake_is_told_though_others_have_waited_for_that_rank(live: Callable[..., int], run: RunDir) -> None:
    """It took long to end."""

    def fail(ranks: Ranks) -> list[Failure]:
        return [
            *broken(ranks),
            Failure(reason="rank 1 exited with code 1: Timed out", t=10.0, ending=ExitInfo(cause=Cause.HANG)),
        ]

    assert live(fail, ends_well) == 0
    assert (events(run)[0]["cause"], events(run)[0]["error"]) == ("CRASH", MISTAKE.error)


def leaves(run: RunDir, when_told: Callable[[], None]) -> Callable[[Ranks], list[Failure] | None]:
    """Ranks that leave the run between two steps when they are told to."""

    def look(ranks: Ranks) -> list[Failure] | None:
        if not ranks.said:
            when_told()
            return None
        launcher_log.record_event(run.events(1), "leave", replica=1, attempt=1, step=7)
        return []

    return look


def test_a_group_near_its_time_limit_is_requeued(live: Callable[..., int], run: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", out="2099-01-01T00:00:00\n")
    near = leaves(run, lambda: os.kill(os.getpid(), signal.SIGUSR2))
    assert live(near, TFT_TIME_LIMIT_NOTICE="0") == REQUEUE_EXIT_CODE
    assert (events(run)[0]["reason"], events(run)[0]["next"]) == (TIME_IS_UP, "requeued")


def test_a_command_near_its_time_limit_leaves_after_its_next_checkpoint(
    live: Callable[..., int], run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_run.on("squeue", out="2099-01-01T00:00:00\n")
    monkeypatch.setattr(
        "launcher.replica_group.leave_requests.leave_delay_fraction", lambda replica: 1e9
    )  # the limit itself is far away
    monkeypatch.setattr(
        "launcher.replica_group.training_kinds.SAVE_REQUEST_TIMEOUT_SECONDS", 0.0
    )  # these ranks cannot be asked to save
    run.rank_log_dir(1, 1).mkdir(parents=True)
    saved = 30
    done = 0
    checkpoint = run.path / "last.pt"
    checkpoint.write_text("weights")

    def trains(ranks: Ranks) -> list[Failure] | None:
        nonlocal done
        if ranks.said:
            return [Failure(reason="rank 0 was killed by SIGTERM", killed=True)]
        if done == 5:
            os.kill(os.getpid(), signal.SIGUSR2)
        if done == saved:
            files = {str(checkpoint): checkpoint.stat().st_ino}
            SaveRecord(step=saved, files=files).write(str(run.rank_log_dir(1, 1) / "0-7.saved"))
        launcher_log.record_event(run.events(1), "commit", replica=1, attempt=1, step=done, committed=True)
        done += 1
        return None if done < 1000 else []

    command = replace(MANIFEST, script="train.py", python=sys.executable, lighthouse="")
    settings = {"TFT_TIME_LIMIT_NOTICE": "0.0001", "TFT_PYTHON": sys.executable}
    assert live(trains, manifest=command, **settings) == REQUEUE_EXIT_CODE
    assert saved < done < 1000
    assert events(run)[-1]["reason"] == TIME_IS_UP


@pytest.mark.parametrize(("lighthouse", "told"), [("", ["leave"]), ("http://login:29510", [])])
def test_without_torchft_the_ranks_of_all_nodes_are_told_to_leave(
    live: Callable[..., int], run: RunDir, lighthouse: str, told: list[str]
) -> None:
    """They save together: one that has no signal would let the others wait."""
    run.rank_log_dir(1, 1).mkdir(parents=True)
    second_node = Ranks(ends_well, "")
    command = replace(MANIFEST, script="train.py", python=sys.executable, lighthouse=lighthouse)
    live(leaves(run, lambda: os.kill(os.getpid(), signal.SIGTERM)), manifest=command, others=[second_node])
    assert second_node.said == told


@pytest.mark.parametrize("waits", [WaitTarget.NOTHING, WaitTarget.SOMETHING])
def test_a_rank_that_does_not_end_is_named_unless_it_works(
    live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch, waits: WaitTarget
) -> None:
    """It may upload a model."""
    monkeypatch.setattr(stall_detector, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(stall_detector, "HANG_TIMEOUT_SECONDS", 0.05)
    left = replace(HANGS[1], seems_to_wait=waits, stacks="in f, my_loss.py:40")
    monkeypatch.setattr(Ranks, "inspect_ranks", lambda ranks, **details: [left])
    looks = 0

    def hangs(ranks: Ranks) -> list[Failure] | None:
        nonlocal looks
        looks += 1
        if looks == 1:
            launcher_log.record_event(run.events(1), "end", replica=1, attempt=1, rank=0)
        return [] if looks == 100 or events(run, "held_up") else None

    command = replace(MANIFEST, script="train.py", python=sys.executable, lighthouse="")
    assert live(hangs, manifest=command) == 0
    told = [event["text"] for event in events(run, "held_up")]
    assert told == ["rank 1 on w0 did not exit, although other ranks succeeded; it is in my_loss.py:40"][: bool(waits)]


def test_a_script_that_saves_and_ends_when_it_is_told_to_leave_has_not_finished(
    live: Callable[..., int], run: RunDir
) -> None:
    def saves_and_ends(ranks: Ranks) -> list[Failure] | None:
        if not ranks.said:
            os.kill(os.getpid(), signal.SIGUSR1)
            return None
        launcher_log.record_event(run.events(1), "end", replica=1, attempt=1, code=0)
        return []

    assert live(saves_and_ends, manifest=replace(MANIFEST, script="my_train.py")) == REQUEUE_EXIT_CODE
    assert not run.finished.exists()


def test_a_stopped_task_ends_between_two_steps(live: Callable[..., int], run: RunDir) -> None:
    assert live(leaves(run, lambda: os.kill(os.getpid(), signal.SIGTERM))) == 128 + signal.SIGTERM
    assert events(run)[0]["reason"] == "was stopped by SIGTERM"


def test_an_old_copy_is_fenced(live: Callable[..., int], run: RunDir) -> None:
    def replaced(ranks: Ranks) -> None:
        if mailbox.latest_attempt(run.lease_dir(1)) == 1:
            mailbox.claim_next_attempt(run.lease_dir(1), "elsewhere")

    assert live(replaced) == REQUEUE_EXIT_CODE
    assert len(events(run, "fenced")) == 1
    assert events(run) == []
    assert not run.finished.exists(), "an old copy has not finished anything"


def test_a_group_that_cannot_ask_for_the_lighthouse_says_so_once(
    live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Its script would wait without a word."""

    def connect(*details: object) -> None:
        raise BlindError("secret cannot be read: Permission denied")

    monkeypatch.setattr(LighthouseDir, "connect", connect)
    monkeypatch.setattr(launcher_loop, "LIGHTHOUSE_RETRY_INTERVAL_SECONDS", 0.01)

    def waits(ranks: Ranks) -> list[Failure]:
        with socket.create_connection(parse_url(ranks.lighthouse)) as connection:
            connection.sendall(b"GET /status HTTP/1.0\r\n\r\n")
            time.sleep(0.2)
        return []

    assert live(waits, manifest=replace(MANIFEST, lighthouse="http://login:29510")) == 0
    assert capsys.readouterr().err.count("cannot be reached: secret cannot be read: Permission denied") == 1


def test_an_old_copy_does_not_reach_the_lighthouse(live: Callable[..., int], run: RunDir, lighthouse_url: str) -> None:
    """Two copies of a group in one quorum would train with two shares."""
    reached: list[bool] = []

    def reaches(lighthouse: str, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError), socket.create_connection(parse_url(lighthouse), seconds) as connection:
            connection.sendall(b"GET /status HTTP/1.0\r\n\r\n")
            return bool(connection.recv(1))
        return False

    def replaced(ranks: Ranks) -> None:
        if not reached:
            reached.append(reaches(ranks.lighthouse, 30.0))
            mailbox.claim_next_attempt(run.lease_dir(1), "elsewhere")
            reached.append(reaches(ranks.lighthouse, 1.0))

    assert live(replaced, manifest=replace(MANIFEST, lighthouse=lighthouse_url)) == REQUEUE_EXIT_CODE
    assert reached == [True, False]


@pytest.mark.parametrize(
    ("ended", "failure", "code"),
    [
        ([0, 1], Failure(reason="rank 1 was killed by SIGSEGV", is_sudden=True), 0),
        ([0], Failure(reason="rank 1 was killed by SIGSEGV", is_sudden=True), 1),
        ([0, 1], Failure(reason="the evaluation after it exited with code 1"), 1),
    ],
)
def test_a_crash_after_the_last_line_of_a_script_starts_nothing_again(
    live: Callable[..., int], run: RunDir, ended: list[int], failure: Failure, code: int
) -> None:
    def crashes_at_its_end(ranks: Ranks) -> list[Failure]:
        for rank in 0, 1:
            launcher_log.record_event(run.events(1), "start", replica=1, attempt=1, rank=rank, pid=7)
        for rank in ended:
            launcher_log.record_event(run.events(1), "end", replica=1, attempt=1, rank=rank, code=0, threads=[])
        return [failure]

    def refuses(ranks: Ranks) -> list[Failure]:
        return [Failure(reason="", ending=ExitInfo(cause=Cause.GROUPS_APART))]

    script = replace(MANIFEST, script="train.py")
    assert live(crashes_at_its_end, refuses, manifest=script) == code
    assert (events(run)[0].get("problem") == failure.reason) is (code == 0)
    assert len(events(run)) == 1 + code


def test_a_script_that_does_not_leave_cannot_keep_a_cancelled_run_alive(
    live: Callable[..., int], run: RunDir, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Nor other runs: what it has locked is free again."""

    def trains_on(ranks: Ranks) -> None:
        mailbox.request_shutdown(run, [1])

    monkeypatch.setattr(training_kinds.ScriptAttempt, "cancel_timeout", 0.05)
    run.rank_log_dir(1, 1).mkdir(parents=True)
    (lock := tmp_path / "lock").touch()
    made = {"path": str(lock), "at": time.time(), "meets": False}
    (run.rank_log_dir(1, 1) / f"{os.uname().nodename}.made").write_text(json.dumps(made))
    assert live(trains_on, manifest=replace(MANIFEST, script="train.py", python="python", lighthouse="")) == 0
    assert not lock.exists()


def test_a_group_of_a_cancelled_run_leaves_and_does_not_come_back(
    live: Callable[..., int], run: RunDir, fake_run: FakeRun
) -> None:
    def leaves(ranks: Ranks) -> list[Failure] | None:
        mailbox.request_shutdown(run, [1])
        return [] if ranks.said else None

    assert live(leaves) == 0
    assert not fake_run.calls, "it is not requeued"
    assert live() == 0, "nor started again"
